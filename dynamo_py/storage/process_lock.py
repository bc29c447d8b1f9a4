"""A file lock that belongs to this process only, and that forked children do not inherit.

`flock` locks an open file, and a forked child has the same file open. The child would therefore
keep the lock after its parent has exited. However, a memory mapping also keeps a file open, and a
mapping can be excluded from forks. So this module maps the file, and closes its descriptor.

Some file systems, such as overlayfs, map a different underlying file from the file that was opened.
On those, the descriptor stays open, and a fork hook closes it in children that Python forks. A
child that C code forks skips the hook, and keeps the lock if its parent is killed.
"""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from dynamo_py.runtime.process_id import process_id

_PROT_NONE = 0
_DONT_FORK = 10
"""Linux's ``MADV_DONTFORK``. The `mmap` module lacks it on other systems."""
_FAILED = ctypes.c_void_p(-1).value

_descriptors: set[int] = set()
"""The open file descriptors that hold a lock."""

_libc = ctypes.CDLL(None)
_map = _libc.mmap
_map.restype = ctypes.c_void_p
_map.argtypes = (
    ctypes.c_void_p,
    ctypes.c_size_t,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_int,
    ctypes.c_long,
)
_advise, _unmap = _libc.madvise, _libc.munmap
_advise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
_unmap.argtypes = (ctypes.c_void_p, ctypes.c_size_t)


def lock(path: Path) -> Callable[[], None]:
    """Lock a file, creating it if needed, and write this process's id into it.

    Returns a function that releases the lock. Call it only once. In a forked child, it does
    nothing. Raises `BlockingIOError` if the file is already locked.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        os.ftruncate(descriptor, 0)
        os.pwrite(descriptor, b"%d\n" % os.getpid(), 0)
        mapped = _held_by_mapping(descriptor) if _can_hold_by_mapping(path.parent) else None
    except BaseException:
        os.close(descriptor)
        raise
    # Without a mapping, the descriptor must hold the lock, and the fork hook has to know it.
    if mapped is None:
        _descriptors.add(descriptor)
    else:
        os.close(descriptor)
    owner = process_id()

    def unlock() -> None:
        if process_id() != owner:
            return
        if mapped is not None:
            _unmap(mapped, mmap.PAGESIZE)
        else:
            _descriptors.remove(descriptor)
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # This also releases it in forked children.
            os.close(descriptor)

    return unlock


def is_locked(path: Path) -> bool:
    """Return whether a file is locked, without creating or changing it. Raises `OSError`.

    During this call, `lock` fails in other processes as if the file were locked.
    """
    opened: list[int] = []
    try:
        # With a plain call, Ctrl-C could arrive before the descriptor has been stored.
        opened.extend(map(os.open, [path], [os.O_RDONLY | os.O_NONBLOCK]))
        fcntl.flock(opened[0], fcntl.LOCK_SH | fcntl.LOCK_NB)
        fcntl.flock(opened[0], fcntl.LOCK_UN)  # A child that was just forked has the file open.
    except FileNotFoundError:
        return False
    except BlockingIOError:
        return True
    finally:
        if opened:
            os.close(opened[0])
    return False


def _close_in_fork() -> None:
    while _descriptors:
        os.close(_descriptors.pop())


os.register_at_fork(after_in_child=_close_in_fork)


def _held_by_mapping(descriptor: int) -> int | None:
    """Map a file so that forks do not inherit it. Return the address, or None on failure."""
    address: int = _map(None, mmap.PAGESIZE, _PROT_NONE, mmap.MAP_PRIVATE, descriptor, 0)
    if address == _FAILED:
        return None
    if _advise(address, mmap.PAGESIZE, _DONT_FORK):
        _unmap(address, mmap.PAGESIZE)
        return None
    return address


def _can_hold_by_mapping(directory: Path) -> bool:
    """Test with an unnamed temporary file whether a mapping can hold a lock in ``directory``."""
    with ExitStack() as cleanup:
        # Open the same file twice. After the first is locked, mapped and closed, locking the second
        # fails only if the mapping has kept the lock.
        try:
            first = os.open(directory, os.O_RDWR | os.O_TMPFILE, 0o600)
            cleanup.callback(os.close, first)
            second = os.open(f"/proc/self/fd/{first}", os.O_RDWR)
            cleanup.callback(os.close, second)
        except OSError, AttributeError:  # AttributeError: macOS has no O_TMPFILE.
            return False
        fcntl.flock(first, fcntl.LOCK_EX)
        mapped = _held_by_mapping(first)
        if mapped is None:
            return False
        cleanup.callback(_unmap, mapped, mmap.PAGESIZE)
        os.dup2(second, first, inheritable=False)  # This closes the first open file.
        try:
            fcntl.flock(second, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        return False
