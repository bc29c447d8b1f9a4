"""The resource limits of this process: file descriptors, threads and memory.

This module explains errors that a limit has caused, giving the limit's value and the setting to
raise. It also provides a MessagePack encoder that does not crash the process at the memory limit.
"""

from __future__ import annotations

import errno
import os
import resource
from collections.abc import Callable
from contextlib import suppress

import msgspec

from dynamo_py.errors import DynamoError, Overloaded

FILES_MAX_IF_UNLIMITED = 10_240
"""The soft limit on file descriptors to request if the hard limit is infinite, as it is on macOS.
This is that system's ``OPEN_MAX``. Depending on its version, it rejects a higher soft limit, or
accepts it and enforces a lower limit."""
FILES_RESERVED = 64
"""The number of file descriptors that incoming connections and prefetching may not use, capped at
an eighth of the process's limit. They are reserved because a node that cannot open its own files
cannot accept writes."""
FILES_PER_MEMBER = 4
"""File descriptors to allow for each member: two for links, and as many for clients and files."""

_FILES = "out of file descriptors: ulimit -n is {}; raise it (LimitNOFILE= of a systemd service)"
_ALL_FILES = "the machine is out of file descriptors: raise the sysctl fs.file-max"
_MEMORY = (
    "out of memory: ulimit -v is {}; raise it, or the limit of the container (MemoryMax= of a"
    " systemd service), or give the machine more"
)
_THREADS = (
    "out of threads: ulimit -u is {} for all processes of this user; raise it, or the limit of the"
    " container (TasksMax= of a systemd service)"
)


def explanation(error: BaseException) -> str | None:
    """Return a message that names the resource limit behind ``error`` and says how to raise it.

    Return None if the error was not caused by a resource limit.
    """
    if isinstance(error, MemoryError):
        return _MEMORY.format(_value(resource.RLIMIT_AS, bytes_in_unit=1024))
    if isinstance(error, RuntimeError) and "start new thread" in str(error):
        return _THREADS.format(_value(resource.RLIMIT_NPROC))
    match getattr(error, "errno", None):
        case errno.EMFILE:
            return _FILES.format(_value(resource.RLIMIT_NOFILE))
        case errno.ENFILE:
            return _ALL_FILES
        case errno.ENOMEM | errno.ENOBUFS:
            return explanation(MemoryError())
    return None


def refusal_of(error: DynamoError | MemoryError) -> DynamoError:
    """Return the error to give a client for a request that failed before it was started.

    A `MemoryError` becomes `Overloaded`. Other errors are returned unchanged.
    """
    return Overloaded(explanation(error) or "") if isinstance(error, MemoryError) else error


def files_max() -> int:
    """Return the maximum number of file descriptors that this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 1 << 30 if soft == resource.RLIM_INFINITY else soft


def files_open() -> int:
    """Return the number of open file descriptors. The cost grows with that number."""
    try:
        return len(os.listdir("/dev/fd")) - 1  # The listing itself takes one.
    except OSError:
        return lowest_free_descriptor()


def file_usage() -> tuple[int, int]:
    """Return `files_open` and `files_max`."""
    return files_open(), files_max()


def lowest_free_descriptor() -> int:
    """Return the descriptor that the next file would get, or the limit if none is free."""
    try:
        file = os.open(os.devnull, os.O_RDONLY)
    except OSError:
        return files_max()
    os.close(file)
    return file


def has_spare_descriptors(newest: int) -> bool:
    """Return whether enough file descriptors are still free after ``newest`` was allocated.

    The kernel always allocates the lowest free descriptor, so all lower numbers are in use.
    """
    return newest < unreserved_files(files_max())


def unreserved_files(limit: int) -> int:
    """Return the number of open descriptors from which a node rejects incoming connections."""
    return limit - min(FILES_RESERVED, limit // 8)


def metrics() -> dict[str, float]:
    """Return the file descriptor metrics by name."""
    return {"open_files": files_open(), "open_files_max": files_max()}


def allow_all_files() -> None:
    """Raise this process's soft limit on file descriptors to its hard limit.

    The soft limit is usually 1024 on Linux and 256 on macOS. If the system refuses the change, the
    limit stays as it is.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = FILES_MAX_IF_UNLIMITED if hard == resource.RLIM_INFINITY else hard
    if wanted > files_max():
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, hard))


def _value(limit: int, *, bytes_in_unit: int = 1) -> str:
    soft, _ = resource.getrlimit(limit)
    return "unlimited" if soft == resource.RLIM_INFINITY else str(soft // bytes_in_unit)


def msgpack_encode() -> Callable[[object], bytes]:
    """Return the function that encodes messages and records as MessagePack.

    Under ``ulimit -v``, an allocation can fail. In msgspec 0.22, `msgspec.msgpack.Encoder.encode`
    then crashes the process by releasing a buffer that no longer exists, whereas ``encode_into``
    raises `MemoryError`. ``encode_into`` is slower, so it is used only if that limit is set.
    """
    encoder = msgspec.msgpack.Encoder()
    if resource.getrlimit(resource.RLIMIT_AS)[0] == resource.RLIM_INFINITY:
        return encoder.encode

    def encode(value: object) -> bytes:
        buffer = bytearray()
        encoder.encode_into(value, buffer)
        return bytes(buffer)

    return encode
