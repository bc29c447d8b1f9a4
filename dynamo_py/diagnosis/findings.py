"""The result of a diagnosis."""

from __future__ import annotations

from enum import IntEnum, StrEnum, auto
from typing import NamedTuple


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

    DAMAGE = auto()
    DISK_FAILED = auto()
    HUNG_DISK = auto()
    DISK_FULL = auto()
    CERTIFICATE_REJECTED = auto()
    NODE_DOWN = auto()
    FILE_LIMIT = auto()
    NODE_PAUSES = auto()
    BROKEN_LINK = auto()
    LOSSY_LINK = auto()
    LOSSY_CLIENT_LINK = auto()
    NODE_FLAPPING = auto()
    UNUSABLE_ADDRESS = auto()
    LARGE_VALUES = auto()
    SLOW_DISK = auto()
    SLOW_LINK = auto()
    REGION_BEHIND = auto()
    WRONG_CLOCK = auto()
    DISK_FILLING = auto()
    NODE_DRAINED = auto()
    NOT_SERVING = auto()
    NODE_WARNING = auto()
    DUPLICATE_NAME = auto()
    STUCK_CHANGE = auto()
    SIBLINGS = auto()
    TOMBSTONE_SCANS = auto()
    UNSELECTIVE_FINDS = auto()
    STUCK_LOCK = auto()
    HELD_KEY = auto()
    CONTENDED_KEY = auto()
    HOT_KEY = auto()
    LARGE_GROUP = auto()
    HOT_GROUP = auto()
    NOISY_CLIENT = auto()
    LOGINS_FAILING = auto()
    CONNECTIONS_REFUSED = auto()
    REQUESTS_FAILING = auto()
    REQUESTS_REJECTED = auto()
    REQUESTS_SLOW = auto()
    NODE_BUSY = auto()
    UNSETTLED_REMOVAL = auto()
    PURGE_BACKLOG = auto()
    REPLICAS_DIFFER = auto()
    CERTIFICATE_EXPIRING = auto()
    SETTINGS_DIFFER = auto()
    BACKUP_OVERDUE = auto()
    GROWING_BUCKET = auto()
    INSECURE = auto()
    DAMAGE_REPAIRED = auto()
    NO_MAJORITY = auto()
    NOT_EXAMINED = auto()
    CHANGE_STAGED = auto()
    CONFIGURATION = auto()
    NO_BACKUP = auto()
    TOO_FEW_PARTITIONS = auto()
    TOO_FEW_NODES = auto()


_ORDER = {code: place for place, code in enumerate(Code)}


class Finding(NamedTuple):
    """One cause of trouble."""

    code: Code
    severity: Severity
    culprit: str
    """The thing at fault, such as ``disk of n3`` or ``key carts/alice``."""
    evidence: str
    remedy: str
    """An instruction that makes sense on its own, because the console's headline shows only it."""
    nodes: tuple[str, ...] = ()
    """The nodes whose other symptoms this finding can explain, or that show the symptom."""
    bucket: str = ""
    """If set, the finding can explain only the failures in this bucket."""
    hosts: tuple[str, ...] = ()
    """If set, the finding can explain only the problems that the clients on these hosts see."""

    @property
    def rank(self) -> tuple[int, int]:
        """A key that sorts the worst finding first."""
        return -self.severity, _ORDER[self.code]

    def as_json(self) -> dict[str, str]:
        """Return the fields that `dyn-cli doctor` and the console publish."""
        return {
            "code": self.code.value,
            "severity": self.severity.name.lower(),
            "culprit": self.culprit,
            "evidence": self.evidence,
            "remedy": self.remedy,
        }


def warning_if(is_harmful: bool) -> Severity:
    """Return the severity of a finding that is otherwise a note."""
    return Severity.WARNING if is_harmful else Severity.NOTE


def critical_if(is_urgent: bool) -> Severity:
    """Return the severity of a finding that is otherwise a warning."""
    return Severity.CRITICAL if is_urgent else Severity.WARNING
