"""Quotes why nodes get no answer from other nodes, and advises a check that fits the error.

No error proves that a node has stopped: a firewall can refuse or drop connections too.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from dynamo_py.runtime.observability.shell import quoted
from dynamo_py.server.diagnosis.markup import code, without_code
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.wire.client.vitals import FailedContact
from dynamo_py.wire.reasons.kinds import Cause

QUOTED_MAX = 2
"""Maximum number of errors that a finding quotes."""
RUNBOOK = "Unreachable nodes"


def compare_trust(judges: str, owners: str) -> str:
    """Return the next step if ``judges`` reject the certificates of ``owners``."""
    return f"compare {code('ca.crt')} and the clock on {judges} and on {owners}"


class Contacts:
    """The failed contacts that belong to one finding, the most widely seen first."""

    def __init__(self, found: Situation, is_included: Callable[[str, str], bool]) -> None:
        """``is_included`` gets the names of a reporting node and of the node that it misses."""
        self._machines = found.machines
        self._seen_by: dict[FailedContact, list[str]] = {}
        for name, vitals in found.vitals_of.items():
            for each in vitals.failed_contacts:
                if is_included(name, each.peer):
                    self._seen_by.setdefault(each, []).append(name)
        self.all = sorted(self._seen_by, key=lambda each: -len(self._seen_by[each]))
        self.observers = sorted({name for each in self._seen_by.values() for name in each})
        # A timeout has no cause. It says the least, so any other error takes precedence.
        causes = Counter(each.cause for each in self.all if each.cause)
        self.cause = max(causes, key=causes.__getitem__, default="")
        self.all.sort(key=lambda each: each.cause != self.cause)

    def evidence(self) -> list[str]:
        """Quote the main error, and preferably one of another kind."""
        others = sorted(self.all[1:], key=lambda each: each.cause == self.cause)
        return [
            f"from {self._observers(each)} to {each.peer} at {each.address}:"
            f" {without_code(each.problem)}"
            for each in [*self.all[:1], *others][:QUOTED_MAX]
        ]

    def remedy(self) -> str:
        """Return the next step if the error is in DNS or in the handshake, and otherwise ""."""
        if self.cause == Cause.NAME_UNRESOLVED:
            return f"test DNS with {self.command('getent hosts {host}')}"
        if self.cause == Cause.WRONG_NODE:
            return f"find out why {self.all[0].address} does not lead to {self.all[0].peer}"
        if self.cause == Cause.CERTIFICATE_REFUSED:
            return compare_trust(self.all[0].peer, self._observers(self.all[0]))
        if self.cause == Cause.HANDSHAKE_FAILED:
            return f"look for the reason of the failed handshake in the log of {self.all[0].peer}"
        return ""

    def command(self, template: str) -> str:
        """Format a command with the main error's ``{host}`` and ``{port}``, and where to run it."""
        host, _, port = self.all[0].address.rpartition(":")
        host, port = (quoted(each, also_escaped="`") for each in (host.strip("[]"), port))
        return f"{code(template.format(host=host, port=port))} on {self._seen_by[self.all[0]][0]}"

    def _observers(self, contact: FailedContact) -> str:
        return self._machines.listed(self._seen_by[contact])
