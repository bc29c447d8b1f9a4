"""Who has connected: the user of a password, of a token or of a certificate.

    user:password   checked by scrypt in a thread. That costs a quarter of a second of CPU, so a
                    credential that was right is remembered until it is changed
    token:…         256 random bits, of which the cluster keeps the SHA-256
    a certificate   its common name is the user's; TLS has checked it

Nobody learns anything by trying: a wrong password and an unknown user have the same answer after
the same time, and after a few failures there is none for a while (`FailedLogins`). A credential
that is known to be right is always accepted, so that nobody locks a user out.
"""

from __future__ import annotations

import hmac
import os
import re
import threading
from base64 import b64decode, b64encode
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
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
"""The name of whoever logs in with the token in this node's directory."""

SCRYPT = (14, 8, 5)
"""log2(n), r and p for new passwords: 16 MiB and some 0.25 s. Of the choices of equal strength that
the OWASP Password Storage Cheat Sheet lists, the one with the least memory."""
SCRYPT_BYTES_MAX = 64 * 1024 * 1024
NICENESS = 5
"""The niceness of the threads that check passwords: a quarter of a core where others need it all.
With less a login could take longer than its client waits."""
NICENESS_OF_MANY = 19
"""The same while others from the same host wait: single logins from elsewhere go before them."""
CHECKS_MAX = 3
"""How many passwords are checked at the same time."""
CHECKS_OF_HOST_MAX = 2
"""How many of them may be from one host, so that it does not keep the others waiting."""
CHECK_S = 8.0
"""How long a check may take. A client waits 10 s for the answer to its `Hello`."""
CHECKS_WAITING_MAX = 64
"""How many passwords from one host may wait to be checked."""
ADMINS = ""
"""In place of a host: for the passwords that admins set."""
REMEMBERED_MAX = 4096
"""How many right passwords are remembered."""

FAILURES_PERIOD_S = 60.0
FAILURES_OF_HOST = 10
"""A host may fail this many times as often as a single user from it."""
FAILURES_KEPT_MAX = 10_000


def host_of(remote: str) -> str:
    """The host at an address, to which failures are counted; of IPv6 its network of 64 bits.

    Who has one such address usually has all of that network.
    """
    host = remote.rpartition(":")[0].strip("[]")
    if ":" not in host:
        return host
    try:
        address = IPv6Address(host.partition("%")[0])
    except ValueError:
        return host
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return str(IPv6Network((address, 64), strict=False))


class FailedLogins:
    """Counts failed logins, by remote host and user, for `FAILURES_PERIOD_S` at a time."""

    def __init__(self, monotonic: Callable[[], float]) -> None:
        self._monotonic = monotonic
        self._failures: dict[tuple[str, str | None], tuple[float, int]] = {}
        """The beginning of the period and the count, the latest last. The user None counts all."""

    def note(self, host: str, user: str) -> None:
        """Count one."""
        now_s = self._monotonic()
        for key in ((host, user), (host, None)):
            since_s, count = self._failures.pop(key, (now_s, 0))
            is_over = now_s - since_s >= FAILURES_PERIOD_S
            self._failures[key] = (now_s, 1) if is_over else (since_s, count + 1)
        while len(self._failures) > FAILURES_KEPT_MAX:
            del self._failures[next(iter(self._failures))]

    def wait_s(self, host: str, user: str, failures_max: int) -> float:
        """How long this user must wait before he may try again from this host; 0 if not at all."""
        return max(
            self._wait_s((host, user), failures_max),
            self._wait_s((host, None), failures_max * FAILURES_OF_HOST),
        )

    def _wait_s(self, key: tuple[str, str | None], failures_max: int) -> float:
        since_s, count = self._failures.get(key, (0.0, 0))
        left_s = since_s + FAILURES_PERIOD_S - self._monotonic()
        return left_s if count >= failures_max and left_s > 0 else 0.0


class _Check:
    """A password that is being checked, for all who show the same one meanwhile."""

    def __init__(self, host: str, user: str) -> None:
        self.of = host, user
        self.ended = trio.Event()
        self.is_right: bool | None = None
        """None if it was broken off."""


class Authentication:
    """Finds the users of credentials."""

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
        """``own_token`` is that of the machine's owner.

        ``on_login`` gets the user and the remote address of each login, ``on_failure`` those of
        each failed one. ``why_refused`` says why a certificate does not count, such as
        ``was revoked``; empty if it does.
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
        self._right: dict[bytes, AccessEntry] = {}
        """The passwords that were right, by a hash that only this process can make."""
        self._checks: dict[bytes, _Check] = {}
        self._turns = Turns(CHECKS_MAX, of_host=CHECKS_OF_HOST_MAX)
        self._counts = {"logins_total": 0, "logins_failed_total": 0, "logins_refused_total": 0}

    async def log_in(self, credential: str, remote: str) -> Login:
        """Who has shown ``user:password`` or ``token:…``, from a client at ``remote``.

        Raises `PermissionDenied` for a wrong one, and `Overloaded` after too many of these.
        """
        if credential.startswith(TOKEN_PREFIX):
            user = "token"
            found = self._of_token(credential.removeprefix(TOKEN_PREFIX))
        else:
            user = credential.partition(":")[0][: NAME_CHARACTERS_MAX + 1]
            found = self._of_known_password(user, credential)
        if found is None:
            host = host_of(remote)
            self._refuse_if_many(host, user, credential)
            if not credential.startswith(TOKEN_PREFIX):
                with trio.move_on_after(CHECK_S) as check:
                    found = await self._of_password(host, user, credential)
                if check.cancelled_caught:
                    raise Overloaded(f"this login was not checked within {CHECK_S:g} s: try again")
            if found is None:
                self._failed.note(host, user)
                # What is no user's name may be a password that was typed in its place.
                self._note_failure(user if self._access().is_user(user) else "", remote)
                raise PermissionDenied(
                    "login refused: the user, the password or the token is wrong. A credential is"
                    " user:password or token:…, and an admin can set a new one"
                )
        self._note_login(found.user, remote)
        return found

    def of_certificate(
        self, certificate: Certificate, remote: str = "", *, is_known: bool = False
    ) -> Login:
        """The user whom a certificate names; raises `PermissionDenied` if there is none.

        ``is_known`` says that the connection has led to a login before.
        """
        if reason := self._why_refused(certificate):
            self._note_failure(certificate.name, remote)
            raise PermissionDenied(f"login refused: this certificate {reason}")
        found = None if certificate.is_node else self._access().user(certificate.name)
        if found is None:
            self._note_failure(certificate.name, remote)
            what = "a node" if certificate.is_node else f"{certificate.name!r}, who is no user here"
            raise PermissionDenied(
                f"login refused: the certificate is that of {what}. `dyn-cli security user add`"
                " adds a user"
            )
        if not is_known:
            self._note_login(found.user, remote)
        return Login(found.user, found)

    def _note_login(self, user: str, remote: str) -> None:
        self._counts["logins_total"] += 1
        self._on_login(user, remote)

    def _note_failure(self, user: str, remote: str) -> None:
        self._counts["logins_failed_total"] += 1
        self._on_failure(user, remote)

    def is_valid(self, login: Login) -> bool:
        """Whether nobody has withdrawn or replaced what ``login`` was made with."""
        return login.proof is None or self._access().holds(login.proof)

    async def hashed(self, password: str) -> str:
        """A password as the cluster keeps it."""
        salt = self._random.randbytes(16)
        async with self._turns.of(ADMINS):
            return await self._offload(partial(hashed_password, password, salt, SCRYPT))

    async def has_password(self, user: str, password: str) -> bool:
        """Whether it is the user's present password."""
        held = self._access().password(user)
        if held is None:
            return False
        async with self._turns.of(ADMINS):
            return await self._offload(partial(is_password, password, held.secret))

    def metrics(self) -> dict[str, float]:
        """The metrics by name."""
        return dict(self._counts)

    def _refuse_if_many(self, host: str, user: str, credential: str) -> None:
        failures_max, digest = self._failures_max(), self._digest(credential)
        wait_s = self._failed.wait_s(host, user, failures_max)
        # Those who guess at many connections at once have no more tries.
        others = [key for key, check in self._checks.items() if check.of == (host, user)]
        if wait_s or (digest not in others and len(others) >= failures_max):
            self._counts["logins_refused_total"] += 1
            raise Overloaded(
                f"{failures_max} logins from {host} have failed within {FAILURES_PERIOD_S:g} s, the"
                f" most that may (security.failed_logins_max): try again in {wait_s or 1:.0f} s",
                retry_after=wait_s or 1,
            )
        if sum(check.of[0] == host for check in self._checks.values()) >= CHECKS_WAITING_MAX:
            self._counts["logins_refused_total"] += 1
            raise Overloaded(
                f"{CHECKS_WAITING_MAX} passwords from {host} wait to be checked here, the most that"
                " may: try again"
            )

    def _of_token(self, token: str) -> Login | None:
        shown = token.encode(errors="replace")
        if self._own_token and hmac.compare_digest(shown, self._own_token.encode()):
            return Login(OWNER, None)
        found = self._access().token(sha256(shown).digest())
        return None if found is None else Login(found.user, found)

    def _of_known_password(self, user: str, credential: str) -> Login | None:
        found = self._right.get(self._digest(credential))
        return Login(user, found) if found is not None and self._access().holds(found) else None

    def _digest(self, credential: str) -> bytes:
        return blake2b(credential.encode(errors="replace"), key=self._key, digest_size=32).digest()

    async def _of_password(self, host: str, user: str, credential: str) -> Login | None:
        held, digest = self._access().password(user), self._digest(credential)
        # An unknown user costs as much time as a wrong password.
        kept = _with(SCRYPT, bytes(16), bytes(32)) if held is None else held.secret
        check = _Check(host, user)
        is_right = await self._is_right(check, digest, credential.partition(":")[2], kept)
        if held is None or not is_right or not self._access().holds(held):
            return None
        self._right[digest] = held
        while len(self._right) > REMEMBERED_MAX:
            del self._right[next(iter(self._right))]
        return Login(user, held)

    async def _is_right(self, new: _Check, digest: bytes, password: str, kept: str) -> bool:
        """Check a password in a thread, once for all who show it at the same time.

        After a restart many clients connect again at once.
        """
        while (check := self._checks.get(digest)) is not None:
            await check.ended.wait()
            if check.is_right is not None:
                return check.is_right
        self._checks[digest] = new
        try:
            async with self._turns.of(new.of[0]):
                hosts = [check.of[0] for check in self._checks.values()]
                niceness = NICENESS if hosts.count(new.of[0]) == 1 else NICENESS_OF_MANY
                new.is_right = await self._offload(partial(is_password, password, kept, niceness))
        finally:
            del self._checks[digest]
            new.ended.set()
        return new.is_right


def hashed_password(password: str, salt: bytes, cost: tuple[int, int, int]) -> str:
    """The scrypt hash of a password, with its parameters. Blocks for as long as ``cost`` says."""
    return _with(cost, salt, _scrypt(password, salt, cost, niceness=0))  # Nobody guesses.


def _with(cost: tuple[int, int, int], salt: bytes, digest: bytes) -> str:
    return ":".join([*map(str, cost), b64encode(salt).decode(), b64encode(digest).decode()])


def is_password_hash(text: str) -> bool:
    """Return whether ``text`` has the form of a result of `hashed_password`."""
    base64 = "(?:[A-Za-z0-9+/]{4}){0,64}(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?"
    return re.fullmatch(f"(?:[1-9][0-9]?:){{3}}{base64}:{base64}", text) is not None


def is_password(password: str, hashed: str, niceness: int = NICENESS) -> bool:
    """Whether ``hashed`` was made from ``password``. Blocks as long as that took."""
    *cost, salt, digest = hashed.split(":")
    n, r, p = map(int, cost)
    shown = _scrypt(password, b64decode(salt), (n, r, p), niceness)
    return hmac.compare_digest(shown, b64decode(digest))


def _scrypt(password: str, salt: bytes, cost: tuple[int, int, int], niceness: int) -> bytes:
    n, r, p = cost
    shown, memory = password.encode(errors="replace"), SCRYPT_BYTES_MAX
    work = partial(scrypt, shown, salt=salt, n=2**n, r=r, p=p, maxmem=memory, dklen=32)
    # In a thread of its own, whose priority nobody else inherits.
    with ThreadPoolExecutor(1, initializer=_yield_to_others, initargs=(niceness,)) as thread:
        return thread.submit(work).result()


def _yield_to_others(niceness: int) -> None:
    """Have this thread yield to others, so that who guesses does not slow down clients."""
    thread = threading.get_native_id()
    niceness = max(niceness, os.getpriority(os.PRIO_PROCESS, thread))  # Less needs a privilege.
    os.setpriority(os.PRIO_PROCESS, thread, niceness)
