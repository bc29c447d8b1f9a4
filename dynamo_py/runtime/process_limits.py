"""The limits of this process.

Explains errors that come from one: its value, and what to raise. Encodes values without ending the
process at its limit of memory.
"""

from __future__ import annotations

import errno
import os
import resource
from collections.abc import Callable

import msgspec

from dynamo_py.errors import DynamoError, Overloaded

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
    """Which limit was reached, and what to raise; None if the error has another cause."""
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
    """``error`` as a client gets it. `MemoryError` becomes `Overloaded`: nothing was begun."""
    return Overloaded(explanation(error) or "") if isinstance(error, MemoryError) else error


def files_max() -> int:
    """How many file descriptors this process may have open."""
    soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
    return 1 << 30 if soft == resource.RLIM_INFINITY else soft


def files_open() -> int:
    """How many file descriptors are open, roughly: all below the lowest one that is free."""
    try:
        file = os.open(os.devnull, os.O_RDONLY)
    except OSError:
        return files_max()
    os.close(file)
    return file


def metrics() -> dict[str, float]:
    """The metrics by name."""
    return {"open_files": files_open(), "open_files_max": files_max()}


def allow_all_files() -> None:
    """Raise this process's limit of file descriptors as far as it may itself.

    Systems set it to 1024 for the sake of old programs that call ``select``.
    """
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def _value(limit: int, *, bytes_in_unit: int = 1) -> str:
    soft, _ = resource.getrlimit(limit)
    return "unlimited" if soft == resource.RLIM_INFINITY else str(soft // bytes_in_unit)


def msgpack_encode() -> Callable[[object], bytes]:
    """The encoder for messages and records, as a function.

    Under ``ulimit -v`` an allocation can fail. Then `msgspec.msgpack.Encoder.encode` ends the
    process (0.22: it releases a buffer that is gone), while ``encode_into`` raises `MemoryError`.
    That takes longer, so it is used under this limit alone.
    """
    encoder = msgspec.msgpack.Encoder()
    if resource.getrlimit(resource.RLIMIT_AS)[0] == resource.RLIM_INFINITY:
        return encoder.encode

    def encode(value: object) -> bytes:
        buffer = bytearray()
        encoder.encode_into(value, buffer)
        return bytes(buffer)

    return encode
