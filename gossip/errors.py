"""The exception that this package raises."""

from __future__ import annotations


class GossipError(Exception):
    """Raised for an out-of-range argument or an invalid message. The failed call has no effect."""
