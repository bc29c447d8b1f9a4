"""The callback for results and events that the caller does not need."""

from __future__ import annotations


def ignore(*event: object) -> None:
    """Do nothing.

    Passing this as ``on_commit`` does not hide a failure, because the committer also reports it to
    the node. If later steps depend on the commit, say at the call why they need not wait for it.
    """
