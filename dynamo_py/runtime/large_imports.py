"""Keeps the garbage collector from scanning the objects of a large import again and again.

Importing the client or a node creates tens of thousands of objects, which live as long as the
process. Python would scan them in each generation, and then scan the application's objects too.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Iterator
from contextlib import contextmanager

IMPORT_THRESHOLD = 250_007
"""The number of new objects that starts a collection during the import. The value is unusual, so
that it can be told apart from a threshold that the application has set in the meantime."""


@contextmanager
def postponing_collections() -> Iterator[None]:
    """Postpone garbage collections during the block, and then restore the application's threshold.

    Each use registers a permanent fork handler, so use this only at the top level of a module.
    """
    threshold = gc.get_threshold()[0]
    if not (gc.isenabled() and 0 < threshold < IMPORT_THRESHOLD):
        yield
        return

    def restore() -> None:
        if gc.get_threshold()[0] == IMPORT_THRESHOLD:
            gc.set_threshold(threshold)

    # If another thread forks, the child never reaches the end of the block.
    os.register_at_fork(after_in_child=restore)
    try:
        gc.set_threshold(IMPORT_THRESHOLD)
        yield
        # These two calls move all objects to the oldest generation without a scan. They would also
        # release any objects that the application has frozen, for example before it forks workers.
        if not gc.get_freeze_count():
            gc.freeze()
            gc.unfreeze()
    finally:
        restore()
