"""Makes a Python process on Linux resemble a process on macOS, as far as Python code can tell.

Python imports this module at startup if its folder is in ``PYTHONPATH``, so it also applies to
child processes. It removes what macOS or its older builds of Python lack, and imitates the
differences that docs/design/platforms.md lists. ``run`` additionally hides /proc.
"""

from __future__ import annotations

import ctypes.util
import errno
import fcntl
import os
import resource
import select
import signal
import socket
import sys
import sysconfig
from importlib import reload
from types import SimpleNamespace

import kqueue_on_epoll

F_FULLFSYNC = 51
OPEN_MAX = 10_240
LOCAL_SOCKET_BYTES = 8192

MISSING = {
    os: "fdatasync pwritev preadv posix_fallocate posix_fadvise pipe2 eventfd memfd_create waitid"
    " pidfd_open sched_getaffinity sched_setaffinity sched_getscheduler sched_setscheduler"
    " SCHED_BATCH O_DIRECT O_TMPFILE O_PATH O_NOATIME",
    select: "epoll",
    signal: "sigtimedwait sigwaitinfo pidfd_send_signal",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_QUICKACK TCP_CORK SO_PEERCRED MSG_MORE",
    resource: "prlimit",
}
# pthread_setname_np exists on macOS, but with other arguments, which trio would pass to Linux.
MISSING_FROM_LIBC = ("prctl", "mallopt", "malloc_trim", "sigtimedwait", "pthread_setname_np")

_fsync, _fcntl, _symbol = os.fsync, fcntl.fcntl, ctypes.CDLL.__getitem__
_getrlimit, _setrlimit, _socketpair = resource.getrlimit, resource.setrlimit, socket.socketpair
_getpriority = os.getpriority


def _record_sync(kind, file):
    if path := os.environ.get("SYNC_LOG"):
        with open(path, "a") as log:
            print(kind, file=log)
    _fsync(file)


def fcntl_with_full_sync(file, command, *arguments):
    if command == F_FULLFSYNC:
        return _record_sync("F_FULLFSYNC", file)
    return _fcntl(file, command, *arguments)


def getrlimit(limit):
    soft, hard = _getrlimit(limit)
    return soft, resource.RLIM_INFINITY if limit == resource.RLIMIT_NOFILE else hard


def setrlimit(limit, values):
    if limit == resource.RLIMIT_NOFILE:
        if not 0 <= values[0] <= OPEN_MAX:
            raise ValueError("current limit exceeds maximum limit")
        hard = _getrlimit(limit)[1]
        values = min(values[0], hard), hard
    _setrlimit(limit, values)


def symbol(library, name):
    if name in MISSING_FROM_LIBC:
        raise AttributeError(f"symbol not found: {name}")
    return _symbol(library, name)


def socketpair(*arguments, **options):
    pair = _socketpair(*arguments, **options)
    for each in pair:
        # Linux doubles the value.
        each.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, LOCAL_SOCKET_BYTES // 2)
    return pair


def getpriority(kind, number):
    if number not in (0, os.getpid()):  # A thread's id is not a process id.
        raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
    return _getpriority(kind, number)


sysconfig.get_config_vars()  # Loads a module whose name contains the real platform.
sys.platform = "darwin"
sys.modules["caio"] = None
# On macOS, `urllib` imports this module.
sys.modules["_scproxy"] = SimpleNamespace(_get_proxy_settings=dict, _get_proxies=dict)
for module, names in MISSING.items():
    for name in names.split():
        vars(module).pop(name, None)
socket.__all__ = [name for name in socket.__all__ if hasattr(socket, name)]
vars(select).update(kqueue_on_epoll.NAMES)
for name in {"selectors", "tempfile"} & sys.modules.keys():
    reload(sys.modules[name])  # The imports above have let it choose facilities of Linux.
fcntl.F_FULLFSYNC, fcntl.fcntl = F_FULLFSYNC, fcntl_with_full_sync
os.fsync = lambda file: _record_sync("fsync", file)
os.getpriority, os.process_cpu_count = getpriority, os.cpu_count
resource.getrlimit, resource.setrlimit = getrlimit, setrlimit
ctypes.CDLL.__getitem__ = symbol
socket.socketpair = socketpair
socket.MSG_DONTWAIT = 0  # On macOS, this flag does not keep `send` from blocking.
