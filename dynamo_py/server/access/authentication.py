"""Authentication: determines the user from a password, an access token or a client certificate.

- ``user:password`` is checked with scrypt in a thread. That takes a quarter of a second of CPU
  time, so a correct password is cached until it changes.
- ``token:…`` contains 256 random bits, of which the cluster stores only the SHA-256.
- A certificate has already been verified by TLS. Its common name is the user's name.

Guessing reveals nothing, because a wrong password and an unknown user get the same reply after the
same time. After a few failures, further attempts are rejected for a while (see `FailedLogins`). A
credential that is already known to be correct is always accepted, so an attacker cannot lock a user
out.
"""

from __future__ import annotations

import hmac
import os
import re
import sys
import threading
from base64 import b64decode, b64encode
from collections.abc import Callable
from functools import partial
from hashlib import blake2b, scrypt, sha256
from ipaddress import IPv6Address, IPv6Network
from random import Random

import trio

from dynamo_py.cluster.maps.access import AccessMap
from dynamo_py.config import NAME_CHARACTERS_MAX
from dynamo_py.errors import Overloaded, PermissionDenied
from dynamo_py.runtime.environment import Certificate, Offload
from dynamo_py.server.access.turns import Turns
from dynamo_py.wire.handshake import Login
from dynamo_py.wire.peer.membership import AccessEntry

TOKEN_PREFIX = "token:"
OWNER = "admin.token"
"""The user name for a login with the file ``admin.token`` from this node's data directory."""

SCRYPT = (14, 8, 5)
"""The scrypt parameters log2(n), r and p for new passwords, which take 16 MiB and about 0.25 s.
This is one of the equally strong choices in the OWASP Password Storage Cheat Sheet, chosen because
it needs little memory."""
SCRYPT_BYTES_MAX = 64 * 1024 * 1024
NICENESS = 5
"""The nice value of the threads that check passwords. It gives them a quarter of a busy core. With
a smaller share, a login could exceed the client's timeout."""
NICENESS_OF_MANY = 19
"""The nice value while several passwords from the same host are pending. It lets single logins from
other hosts go first."""
CHECKS_MAX = 3
"""Maximum number of passwords that are checked concurrently."""
CHECKS_OF_HOST_MAX = 2
"""Maximum number of concurrent checks for one host, so that it cannot block other hosts."""
CHECK_S = 8.0
"""Timeout for checking a password. A client waits 10 s for the reply to its `Hello`."""
CHECKS_WAITING_MAX = 64
"""Maximum number of passwords from one host that may be waiting for a check."""
ADMINS = ""
"""The pseudo host name under which the passwords that admins set are queued for hashing."""
CACHED_PASSWORDS_MAX = 4096
"""Maximum number of correct passwords that are cached."""

FAILURES_PERIOD_S = 60.0
FAILURES_OF_HOST = 10
"""The failure limit for a whole host, as a multiple of the limit for one user on that host."""
FAILURES_KEPT_MAX = 10_000


def host_of(remote: str) -> str:
    """Return the host against which failed logins from the address ``remote`` are counted.

    For IPv6, this is the /64 network, because the owner of one address usually controls that whole
    network.
    """
    host = remote.rpartition(":")[0].strip("[]")
    if ":" not in host:
        return host
    try:
        # Drop a zone suffix such as %eth0.
        address = IPv6Address(host.partition("%")[0])
    except ValueError:
        return host
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(IPv6Network((address, 64), strict=False))


class FailedLogins:
    """Counts failed logins per remote host and user, in windows of `FAILURES_PERIOD_S`."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._failures: dict[tuple[str, str | None], tuple[float, int]] = {}
        """The start of the window and the failure count, by host and user. The user None holds the
        host's total. The most recently updated entry is last."""

    def record(self, host: str, user: str) -> None:
        """Count one failed login."""
        now_s = self._monotonic()
        # Count it for this user on the host, and for the host as a whole.
        for key in ((host, user), (host, None)):
            since_s, count = self._failures.pop(key, (now_s, 0))
            is_over = now_s - since_s >= FAILURES_PERIOD_S
            self._failures[key] = (now_s, 1) if is_over else (since_s, count + 1)
        # Evict the entries that were updated longest ago, which come first.
        while len(self._failures) > FAILURES_KEPT_MAX:
            del self._failures[next(iter(self._failures))]

    def wait_s(self, host: str, user: str, failures_max: int) -> float:
        """Return how long the user must wait before trying again from this host, or 0."""
        return max(
            self._wait_s((host, user), failures_max),
            self._wait_s((host, None), failures_max * FAILURES_OF_HOST),
        )

    def _wait_s(self, key: tuple[str, str | None], failures_max: int) -> float:
        since_s, count = self._failures.get(key, (0.0, 0))
        left_s = since_s + FAILURES_PERIOD_S - self._monotonic()
        return left_s if count >= failures_max and left_s > 0 else 0.0


class _Check:
    """A password check in progress. Concurrent logins with the same credential share it."""

    def __init__(self, host: str, user: str) -> None:
        self.host = host
        self.user = user
        self.ended = trio.Event()
        self.is_correct: bool | None = None
        """The result, or None while the check is running or if it was cancelled."""


class Authentication:
    """Verifies credentials, and determines the user that each belongs to."""

    def __init__(
        self,
        access: Callable[[], AccessMap],
        offload: Offload,
        random: Random,
        *,
        monotonic: Callable[[], float],
        failures_max: Callable[[], int],
        own_token: str,
        on_failure: Callable[[str, str], None],
        on_login: Callable[[str, str], None],
        why_refused: Callable[[Certificate], str],
    ) -> None:
        """``own_token`` is the local admin token from the node's data directory.

        ``on_login`` and ``on_failure`` are called with the user and remote address of each
        successful or failed login. ``why_refused`` returns the reason why a certificate is not
        accepted, such as ``was revoked``, or "" if it is accepted.
        """
        self._on_login = on_login
        self._why_refused = why_refused
        self._access = access
        self._offload = offload
        self._random = random
        self._failures_max = failures_max
        self._own_token = own_token
        self._on_failure = on_failure
        self._failed = FailedLogins(monotonic)
        self._key = random.randbytes(32)
        self._verified: dict[bytes, AccessEntry] = {}
        """The verified passwords, by a keyed hash that only this process can compute."""
        self._checks: dict[bytes, _Check] = {}
        self._turns = Turns(CHECKS_MAX, of_host=CHECKS_OF_HOST_MAX)
        self._counts = {"logins_total": 0, "logins_failed_total": 0, "logins_refused_total": 0}

    async def log_in(self, credential: str, remote: str) -> Login:
        """Verify a ``user:password`` or ``token:…`` credential from ``remote``, and return its
        login.

        Raises `PermissionDenied` if the credential is wrong, and `Overloaded` after too many failed
        logins.
        """
        if credential.startswith(TOKEN_PREFIX):
            # A wrong token names no user, so failures are counted under this reserved name.
            user = "token"
            found = self._of_token(credential.removeprefix(TOKEN_PREFIX))
        else:
            # One character more than the limit keeps an overlong name from matching a user.
            user = credential.partition(":")[0][: NAME_CHARACTERS_MAX + 1]
            found = self._of_known_password(user, credential)
        if found is None:  # It is a wrong token, or a password that has not been verified yet.
            host = host_of(remote)
            self._refuse_if_many(host, user, credential)
            if not credential.startswith(TOKEN_PREFIX):
                with trio.move_on_after(CHECK_S) as check:
                    found = await self._of_password(host, user, credential)
                if check.cancelled_caught:
                    raise Overloaded(f"this login was not checked within {CHECK_S:g} s: try again")
            if found is None:
                self._failed.record(host, user)
                # Do not log an unknown name, because it may be a password in the wrong field.
                self._record_failure(user if self._access().is_user(user) else "", remote)
                raise PermissionDenied(
                    "login refused: the user, the password or the token is wrong. A credential is"
                    " user:password or token:…, and an admin can set a new one"
                )
        self._record_login(found.user, remote)
        return found

    def of_certificate(
        self, certificate: Certificate, remote: str = "", *, is_known: bool = False
    ) -> Login:
        """Return the login of the user that a client certificate names.

        Raises `PermissionDenied` if the certificate is not accepted or names no user. ``is_known``
        means that this connection has already logged in, so the login is not recorded again.
        """
        if reason := self._why_refused(certificate):
            self._record_failure(certificate.name, remote)
            raise PermissionDenied(f"login refused: this certificate {reason}")
        found = None if certificate.is_node else self._access().user(certificate.name)
        if found is None:
            self._record_failure(certificate.name, remote)
            what = "a node" if certificate.is_node else f"{certificate.name!r}, who is no user here"
            raise PermissionDenied(
                f"login refused: the certificate is that of {what}. `dyn-cli security user add`"
                " adds a user"
            )
        if not is_known:
            self._record_login(found.user, remote)
        return Login(found.user, found)

    def _record_login(self, user: str, remote: str) -> None:
        self._counts["logins_total"] += 1
        self._on_login(user, remote)

    def _record_failure(self, user: str, remote: str) -> None:
        self._counts["logins_failed_total"] += 1
        self._on_failure(user, remote)

    def is_valid(self, login: Login) -> bool:
        """Return whether the credential behind ``login`` has been neither revoked nor replaced."""
        return login.proof is None or self._access().holds(login.proof)

    async def hashed(self, password: str) -> str:
        """Return the salted hash of a password, in the form that the cluster stores."""
        salt = self._random.randbytes(16)
        async with self._turns.of(ADMINS):
            return await self._offload(partial(hashed_password, password, salt, SCRYPT))

    async def has_password(self, user: str, password: str) -> bool:
        """Return whether ``password`` is the user's current password."""
        held = self._access().password(user)
        if held is None:
            return False
        async with self._turns.of(ADMINS):
            return await self._offload(partial(is_password, password, held.secret))

    def metrics(self) -> dict[str, float]:
        """Return the login metrics by name."""
        return dict(self._counts)

    def _refuse_if_many(self, host: str, user: str, credential: str) -> None:
        """Raise `Overloaded` if too many logins from ``host`` have failed, or are being checked."""
        failures_max = self._failures_max()
        digest = self._digest(credential)
        wait_s = self._failed.wait_s(host, user, failures_max)
        # Count pending checks too, so that guessing on many connections gains no extra attempts.
        of_host = {key: check for key, check in self._checks.items() if check.host == host}
        of_user = [key for key, check in of_host.items() if check.user == user]
        # A credential that is already being checked shares that check, and is no new guess.
        is_one_too_many = digest not in of_user and len(of_user) >= failures_max
        if wait_s or is_one_too_many:
            self._counts["logins_refused_total"] += 1
            raise Overloaded(
                f"{failures_max} logins from {host} have failed within {FAILURES_PERIOD_S:g} s, the"
                f" most that may (security.failed_logins_max): try again in {wait_s or 1:.0f} s",
                retry_after=wait_s or 1,
            )
        if len(of_host) >= CHECKS_WAITING_MAX:
            self._counts["logins_refused_total"] += 1
            raise Overloaded(
                f"{CHECKS_WAITING_MAX} passwords from {host} wait to be checked here, the most that"
                " may: try again"
            )

    def _of_token(self, token: str) -> Login | None:
        presented = token.encode(errors="replace")
        if self._own_token and hmac.compare_digest(presented, self._own_token.encode()):
            return Login(OWNER, None)
        found = self._access().token(sha256(presented).digest())
        return None if found is None else Login(found.user, found)

    def _of_known_password(self, user: str, credential: str) -> Login | None:
        found = self._verified.get(self._digest(credential))
        return Login(user, found) if found is not None and self._access().holds(found) else None

    def _digest(self, credential: str) -> bytes:
        return blake2b(credential.encode(errors="replace"), key=self._key, digest_size=32).digest()

    async def _of_password(self, host: str, user: str, credential: str) -> Login | None:
        """Check a ``user:password`` credential, and cache it. Return None if it is wrong."""
        held = self._access().password(user)
        digest = self._digest(credential)
        # Check against a dummy hash, so that an unknown user takes as long as a wrong password.
        stored_hash = _format_hash(SCRYPT, bytes(16), bytes(32)) if held is None else held.secret
        check = _Check(host, user)
        is_correct = await self._verify(check, digest, credential.partition(":")[2], stored_hash)
        # `holds` is false if the password was replaced or revoked during the check.
        if held is None or not is_correct or not self._access().holds(held):
            return None
        self._verified[digest] = held
        while len(self._verified) > CACHED_PASSWORDS_MAX:
            del self._verified[next(iter(self._verified))]
        return Login(user, held)

    async def _verify(self, new: _Check, digest: bytes, password: str, stored_hash: str) -> bool:
        """Check a password in a thread, sharing one check among concurrent identical logins.

        This matters after a restart, when many clients reconnect at the same time.
        """
        # If the shared check is cancelled, it has no result, and a waiting login runs its own.
        while (check := self._checks.get(digest)) is not None:
            await check.ended.wait()
            if check.is_correct is not None:
                return check.is_correct
        self._checks[digest] = new
        try:
            async with self._turns.of(new.host):
                # A host with several pending checks gets a lower priority than single logins.
                hosts = [check.host for check in self._checks.values()]
                niceness = NICENESS if hosts.count(new.host) == 1 else NICENESS_OF_MANY
                new.is_correct = await self._offload(
                    partial(is_password, password, stored_hash, niceness)
                )
        finally:
            del self._checks[digest]
            new.ended.set()
        return new.is_correct


def hashed_password(password: str, salt: bytes, cost: tuple[int, int, int]) -> str:
    """Return a password's scrypt hash with its parameters. Blocks for a time that ``cost`` sets."""
    # Use normal priority, because this is not a login attempt that could be a guess.
    return _format_hash(cost, salt, _scrypt(password, salt, cost, niceness=0))


def _format_hash(cost: tuple[int, int, int], salt: bytes, digest: bytes) -> str:
    return ":".join([*map(str, cost), b64encode(salt).decode(), b64encode(digest).decode()])


def is_password_hash(text: str) -> bool:
    """Return whether ``text`` has the form of a result of `hashed_password`."""
    # The form is log2(n):r:p:salt:digest, with the last two in base64.
    base64 = "(?:[A-Za-z0-9+/]{4}){0,64}(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?"
    return re.fullmatch(f"(?:[1-9][0-9]?:){{3}}{base64}:{base64}", text) is not None


def is_password(password: str, hashed: str, niceness: int = NICENESS) -> bool:
    """Return whether ``password`` matches ``hashed``. This blocks for as long as hashing does."""
    *cost, salt, digest = hashed.split(":")
    n, r, p = map(int, cost)
    presented = _scrypt(password, b64decode(salt), (n, r, p), niceness)
    return hmac.compare_digest(presented, b64decode(digest))


def _scrypt(password: str, salt: bytes, cost: tuple[int, int, int], niceness: int) -> bytes:
    n, r, p = cost
    presented = password.encode(errors="replace")
    memory = SCRYPT_BYTES_MAX
    work = partial(scrypt, presented, salt=salt, n=2**n, r=r, p=p, maxmem=memory, dklen=32)
    # Use a dedicated thread, so that no other work inherits its lowered priority.
    # This import fails once the main thread has ended, when a program may still open a store.
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(1, initializer=_lower_priority, initargs=(niceness,)) as thread:
        return thread.submit(work).result()


def _lower_priority(niceness: int) -> None:
    """Lower this thread's priority, so that password guessing cannot slow down other clients."""
    if sys.platform == "linux":  # Other systems would take the thread's id for a process id.
        thread = threading.get_native_id()
        # Reducing the nice value would need a privilege.
        niceness = max(niceness, os.getpriority(os.PRIO_PROCESS, thread))
        os.setpriority(os.PRIO_PROCESS, thread, niceness)
