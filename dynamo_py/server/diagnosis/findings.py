"""The result of a diagnosis."""

from __future__ import annotations

from enum import IntEnum, StrEnum
from typing import NamedTuple

from dynamo_py.server.diagnosis import markup

FACTS_MAX = 6
"""Maximum number of lines of evidence that are shown. Rules put the most important ones first."""
_WITH_ARTICLE = ("cluster", "disk", "HTTP port", "link", "network", "store")


class Severity(IntEnum):
    """The urgency of a finding."""

    NOTE = 0
    """No action is needed, but the finding may explain a problem."""
    WARNING = 1
    """An operator should act today."""
    CRITICAL = 2
    """An operator should act immediately."""


class Code(StrEnum):
    """The stable name of a kind of finding. Among equally severe findings, this is their order."""

    sentence: str
    """States the problem, with a placeholder for the culprit."""

    def __new__(cls, value: str, sentence: str = "") -> Code:
        """Make only ``value`` the member's string."""
        member = str.__new__(cls, value)
        member._value_, member.sentence = value, sentence
        return member

    DAMAGE = "damage", "Data is damaged on {}"
    DISK_FAILED = "disk_failed", "Writes fail on {}"
    HUNG_DISK = "hung_disk", "Writes hang on {}"
    DISK_FULL = "disk_full", "No space is left on {}"
    CERTIFICATE_REJECTED = "certificate_rejected", "The certificate of {} is rejected"
    NODE_DOWN = "node_down", "There is no answer from {}"
    ROLLED_BACK = "rolled_back", "Data was missing from {} at startup"
    FILE_LIMIT = "file_limit", "File descriptors are running out on {}"
    NODE_PAUSES = "node_pauses", "Long pauses interrupt {}"
    BROKEN_LINK = "broken_link", "Connections fail on {}"
    LOSSY_LINK = "lossy_link", "Packets are lost on {}"
    LOSSY_CLIENT_LINK = "lossy_client_link", "Replies are lost on {}"
    NODE_FLAPPING = "node_flapping", "Repeated outages affect {}"
    UNUSABLE_ADDRESS = "unusable_address", "An address of {} works badly"
    LARGE_VALUES = "large_values", "Many large values come from or go to {}"
    SLOW_DISK = "slow_disk", "Writes are slow on {}"
    SLOW_LINK = "slow_link", "Round trips are slow on {}"
    REGION_BEHIND = "region_behind", "Writes arrive late in {}"
    WRONG_CLOCK = "wrong_clock", "The clock of {} is wrong"
    DISK_FILLING = "disk_filling", "Space is running out on {}"
    NODE_DRAINED = "node_drained", "A drain keeps clients away from {}"
    NOT_SERVING = "not_serving", "No requests are served by {}"
    NODE_WARNING = "node_warning", "There is a warning from {}"
    DUPLICATE_NAME = "duplicate_name", "Several members are called {}"
    STUCK_CHANGE = "stuck_change", "A membership change is stuck on {}"
    SIBLINGS = "siblings", "Siblings pile up in {}"
    TOMBSTONE_SCANS = "tombstone_scans", "Scans of {} mostly skip deleted keys"
    UNSELECTIVE_FINDS = "unselective_finds", "Finds in {} read much and match little"
    STUCK_LOCK = "stuck_lock", "Clients are waiting for {}"
    HELD_KEY = "held_key", "A transaction blocks {}"
    CONTENDED_KEY = "contended_key", "Clients compete for {}"
    HOT_KEY = "hot_key", "Requests concentrate on {}"
    LARGE_GROUP = "large_group", "Too many keys belong to {}"
    HOT_GROUP = "hot_group", "Requests concentrate on {}"
    NOISY_CLIENT = "noisy_client", "Most of the load comes from {}"
    LOGINS_FAILING = "logins_failing", "Logins fail for {}"
    CONNECTIONS_REFUSED = "connections_refused", "Refused connections point to {}"
    REQUESTS_FAILING = "requests_failing", "Failed requests point to {}"
    REQUESTS_REJECTED = "requests_rejected", "Rejected requests point to {}"
    REQUESTS_SLOW = "requests_slow", "Slow requests point to {}"
    NODE_BUSY = "node_busy", "CPU time is short on {}"
    UNSETTLED_REMOVAL = "unsettled_removal", "A removal is waiting for {}"
    PURGE_BACKLOG = "purge_backlog", "Purging is overdue on {}"
    REPLICAS_DIFFER = "replicas_differ", "Replicas keep differing on {}"
    CERTIFICATE_EXPIRING = "certificate_expiring", "A certificate of {} needs renewal"
    SETTINGS_DIFFER = "settings_differ", "A setting differs for {}"
    BACKUP_OVERDUE = "backup_overdue", "A backup of {} is overdue"
    GROWING_BUCKET = "growing_bucket", "Data has grown quickly in {}"
    INSECURE = "insecure", "Security needs attention on {}"
    DAMAGE_REPAIRED = "damage_repaired", "Damage was repaired on {}"
    NO_MAJORITY = "no_majority", "Some partitions are waiting for {}"
    NOT_EXAMINED = "not_examined", "Reports are missing from {}"
    CHANGE_STAGED = "change_staged", "A change of {} is waiting for a commit"
    CONFIGURATION = "configuration", "The settings of {} need a review"
    NO_BACKUP = "no_backup", "There is no backup of {}"
    TOO_FEW_PARTITIONS = "too_few_partitions", "There are too few partitions in {}"
    TOO_FEW_NODES = "too_few_nodes", "There are too few nodes in {}"


BAD_STORES = {Code.DAMAGE, Code.DISK_FAILED, Code.HUNG_DISK, Code.DISK_FULL}
BAD_LINKS = {Code.BROKEN_LINK, Code.LOSSY_LINK, Code.SLOW_LINK, Code.REGION_BEHIND}
_ORDER = {code: place for place, code in enumerate(Code)}


class Finding(NamedTuple):
    """One cause of trouble, shown as its `summary`, its `facts` and its `remedy`."""

    code: Code
    severity: Severity
    culprit: str
    """The thing at fault, such as ``disk of n3`` or ``key carts/alice``."""
    evidence: str
    """All observations in one text. A rule separates them with `markup.lines`."""
    remedy: str
    """One next step. It makes sense on its own, and is never a command that can lose data."""
    nodes: tuple[str, ...] = ()
    """The nodes whose other symptoms this finding can explain, or that show the symptom."""
    bucket: str = ""
    """If set, the finding can explain only the failures in this bucket."""
    hosts: tuple[str, ...] = ()
    """If set, the finding can explain only the problems that the clients on these hosts see."""
    facts: tuple[str, ...] = ()
    """The first `FACTS_MAX` lines of the evidence. `rendered` sets them."""
    sentence: str = ""
    """If set, it replaces the code's sentence, which does not fit this evidence."""

    @property
    def summary(self) -> str:
        """One short sentence that names the problem and the culprit."""
        article = "the " if self.culprit.startswith(_WITH_ARTICLE) else ""
        return (self.sentence or self.code.sentence).format(article + markup.escaped(self.culprit))

    @property
    def rank(self) -> tuple[int, int]:
        """A key that sorts the worst finding first."""
        return -self.severity, _ORDER[self.code]

    def rendered(self) -> Finding:
        """Return a rule's finding as it is published, without the marks of `markup`."""
        facts, (remedy,) = markup.rendered(self.evidence), markup.rendered(self.remedy)
        return self._replace(evidence="; ".join(facts), remedy=remedy, facts=facts[:FACTS_MAX])

    def as_json(self) -> dict[str, object]:
        """Return the fields that `dyn-cli doctor` and the console publish."""
        return {
            "code": self.code.value,
            "severity": self.severity.name.lower(),
            "culprit": self.culprit,
            "evidence": self.evidence,
            "remedy": self.remedy,
            "summary": self.summary,
            "facts": list(self.facts),
        }


def warning_if(is_harmful: bool) -> Severity:
    """Return the severity of a finding that is otherwise a note."""
    return Severity.WARNING if is_harmful else Severity.NOTE


def critical_if(is_urgent: bool) -> Severity:
    """Return the severity of a finding that is otherwise a warning."""
    return Severity.CRITICAL if is_urgent else Severity.WARNING
