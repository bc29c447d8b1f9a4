"""A FUSE file system with the files 0, 1, …, which records their writes and syncs.

A loop device on such a file turns each flush of the disk's cache into a sync. The numbers and
layouts are those of version 7.31 of the protocol in ``linux/fuse.h``.

Usage: python -m power_failures.fuse MOUNT_POINT RECORD IMAGE...
"""

from __future__ import annotations

import ctypes
import errno
import os
import stat
import sys
import time
from struct import Struct
from typing import BinaryIO

from power_failures.recording import HEADER

LOOKUP, GETATTR, OPEN, READ, WRITE, RELEASE, FSYNC, FLUSH, INIT = 1, 3, 14, 15, 16, 18, 20, 25, 26
FORGET, INTERRUPT, BATCH_FORGET = 2, 36, 42
BIG_WRITES, DIRECT_IO, CLONE_NEWNS = 32, 1, 0x20000
ROOT_INODE, FIRST_INODE = 1, 2
WRITE_BYTES_MAX = 128 * 1024
VALID_S = 3600
"""Time for which the kernel may cache names and attributes."""

REQUEST = Struct("=4xIQQ16x")  # operation, id, inode
REPLY = Struct("=IiQ")  # length, error, id
TRANSFER = Struct("=8xQI20x")  # offset, length
INITIALIZED = Struct("=II4xI4xI40x")  # major and minor version, flags, size of a write
ENTRY = Struct("=Q8xQQ8x")  # inode, validity of the name and of the attributes
VALIDITY = Struct("=Q8x")
ATTRIBUTES = Struct("=QQ44xII20x")  # inode, size, mode, links
OPENED = Struct("=8xI4x")  # flags
WRITTEN = Struct("=I4x")  # length


class RecordingFiles:
    """Answers one request at a time, and records each event before the kernel sees its reply."""

    def __init__(self, images: list[int], record: BinaryIO) -> None:
        self._images, self._record = images, record

    def serve(self, device: int) -> None:
        while True:
            request = os.read(device, 2 * WRITE_BYTES_MAX)
            operation, number, inode = REQUEST.unpack_from(request)
            if operation in (FORGET, INTERRUPT, BATCH_FORGET):
                continue
            try:
                reply, code = self._answer(operation, inode, request[REQUEST.size :]), 0
            except NotImplementedError:
                reply, code = b"", -errno.ENOSYS
            os.write(device, REPLY.pack(REPLY.size + len(reply), code, number) + reply)

    def _answer(self, operation: int, inode: int, body: bytes) -> bytes:
        if operation == INIT:
            return INITIALIZED.pack(7, 31, BIG_WRITES, WRITE_BYTES_MAX)
        if operation == LOOKUP and (name := body.rstrip(b"\0")).isdigit():
            inode = FIRST_INODE + int(name)
            return ENTRY.pack(inode, VALID_S, VALID_S) + self._attributes(inode)
        if operation == GETATTR:
            return VALIDITY.pack(VALID_S) + self._attributes(inode)
        if operation == OPEN:
            return OPENED.pack(DIRECT_IO)
        return self._answer_for_disk(operation, inode - FIRST_INODE, body)

    def _answer_for_disk(self, operation: int, disk: int, body: bytes) -> bytes:
        if operation == READ:
            offset, length = TRANSFER.unpack_from(body)
            return os.pread(self._images[disk], length, offset)
        if operation == WRITE:
            offset, _ = TRANSFER.unpack_from(body)
            self._note(disk, offset, data := body[TRANSFER.size :])
            return WRITTEN.pack(os.pwrite(self._images[disk], data, offset))
        if operation == FSYNC:
            self._note(disk, 0, b"")
        elif operation not in (FLUSH, RELEASE):  # FUSE's FLUSH only means that a file is closed.
            raise NotImplementedError
        return b""

    def _attributes(self, inode: int) -> bytes:
        if inode == ROOT_INODE:
            return ATTRIBUTES.pack(inode, 0, stat.S_IFDIR | 0o700, 1)
        size_bytes = os.fstat(self._images[inode - FIRST_INODE]).st_size
        return ATTRIBUTES.pack(inode, size_bytes, stat.S_IFREG | 0o600, 1)

    def _note(self, disk: int, offset: int, data: bytes) -> None:
        self._record.write(HEADER.pack(time.time_ns() // 1000, disk, offset, len(data)) + data)
        self._record.flush()


def main(mount_point: str, record: str, *images: str) -> None:
    """Mount the file system, print a line, and serve until killed."""
    libc = ctypes.CDLL(None, use_errno=True)
    device = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={device},rootmode=40000,user_id=0,group_id=0".encode()
    # Leave the namespace in which the disks will be mounted. Its last process unmounts them while
    # it exits, and this process would then wait forever for its own replies.
    if libc.mount(b"disks", mount_point.encode(), b"fuse", 0, options) or libc.unshare(CLONE_NEWNS):
        sys.exit(f"cannot mount a FUSE file system: {os.strerror(ctypes.get_errno())}")
    with open(record, "wb") as file:
        print("mounted", flush=True)
        RecordingFiles([os.open(image, os.O_RDWR) for image in images], file).serve(device)


if __name__ == "__main__":
    main(*sys.argv[1:])
