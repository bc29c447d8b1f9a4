"""Decides how much disk space RocksDB may spend on replaced and deleted rows.

RocksDB drops such rows only as new files arrive, and does not know how much space is free. So its
files are sized for the disk, and the node asks for a compaction of all files in these cases:

    disk                   compact if, since the last such compaction,
    any                    the data has shrunk by a quarter
    tight                  half of the data has been replaced or deleted
    too full for writes    a 64th of the data has been replaced or deleted

All nodes on a disk agree on whether it is tight, so an idle node makes room for a busy node.
"""

from __future__ import annotations

from dataclasses import dataclass

WRITE_BUFFER_BYTES_MIN, WRITE_BUFFER_BYTES_MAX = 1024 * 1024, 32 * 1024 * 1024
"""Limits of the size of each of RocksDB's two memtables."""
SPARE_BYTES_MAX = 1024 * 1024 * 1024
"""Disk space kept free for compactions, which write their output before they remove their input."""
TIGHT_BYTES_MAX = 2 * SPARE_BYTES_MAX
"""Free space from which no disk is tight. It is more than any node needs to accept writes."""
FREED_BYTES_MIN = 1024 * 1024
"""Minimum amount of replaced or deleted data that is worth a compaction of all files."""


def write_buffer_bytes(disk_bytes: int) -> int:
    """Return the size of a memtable. About ten times as much is on disk before RocksDB compacts."""
    if not disk_bytes:  # The file system reports no size.
        return WRITE_BUFFER_BYTES_MAX
    return max(WRITE_BUFFER_BYTES_MIN, min(WRITE_BUFFER_BYTES_MAX, disk_bytes // 128))


@dataclass(frozen=True)
class SpaceUsage:
    """The sizes of a store and its disk. Rows count with their size before compression."""

    disk_bytes: int
    free_bytes: int
    file_bytes: int
    row_bytes: int
    peak_row_bytes: int
    """The highest `row_bytes` since the last compaction of all files."""
    replaced_bytes: int
    """The size of the rows that were replaced or deleted since that compaction."""
    has_uncounted_rows: bool
    """Whether the files may have further such rows, after a restart or a failed compaction."""

    def needs_compacting(self, *, has_room: bool) -> bool:
        """Apply the module's table. Without ``has_room``, the disk is too full for writes."""
        if self.peak_row_bytes - self.row_bytes >= FREED_BYTES_MIN + self.peak_row_bytes // 4:
            return True
        is_tight = self.free_bytes < min(TIGHT_BYTES_MAX, self.disk_bytes // 2)
        if has_room and not is_tight:
            return False
        if self.replaced_bytes >= FREED_BYTES_MIN + self.row_bytes // (2 if has_room else 64):
            return True
        # Wait until the output fits. Otherwise, retries would keep using up the disk's reserve.
        output_bytes = min(SPARE_BYTES_MAX, self.row_bytes, self.file_bytes)
        fits = self.free_bytes >= output_bytes + FREED_BYTES_MIN
        return self.has_uncounted_rows and fits and self.file_bytes >= FREED_BYTES_MIN
