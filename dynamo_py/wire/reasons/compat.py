"""Returns the typed reasons of a report or an error, even if it comes from a release before 0.6.

Those releases send only sentences, so this module parses them. The patterns describe the frozen
wording of releases 0.1 to 0.5. Do not adapt them when you reword a sentence of this release.

A node relays the reports of other members, so one reply can mix both forms.
"""

from __future__ import annotations

import re
from collections.abc import Container

from dynamo_py.errors import DynamoError, InvalidRequest, stated_cause
from dynamo_py.wire.client.cluster import PairSync, Reason, SomeNames, Status
from dynamo_py.wire.client.members import Changed
from dynamo_py.wire.client.values import EVERYWHERE
from dynamo_py.wire.client.vitals import Concern, ExpiringCertificate, NodeVitals
from dynamo_py.wire.messages import Message
from dynamo_py.wire.peer.membership import NodeFacts
from dynamo_py.wire.reasons import sentences
from dynamo_py.wire.reasons.kinds import Cause, Kind, PairProblem

_STAGED = re.compile(r"(.+?) (is staged to (.+): `dyn-cli cluster plan`, then `commit`)")
_TOKENS_BLOCKED = re.compile(r"(.+?) (cannot give (\d+) tokens? away: (.*))")
_MEMBER_DOWN = re.compile(r"(\S+) is down")
_REPLICAS_CHANGING = re.compile(r"the number of replicas( in region .+)? is changing to .*")
_TOMBSTONES_BLOCKED = re.compile(r"tombstones of (\d+) keys? wait for .*")
_ALL_PURGING_BLOCKED = re.compile(
    r"(.+?) (may have records of any partition, so all purging waits: start or remove it)"
)
_REMOVAL_UNSETTLED = re.compile(r"cannot settle the removal of (.+) without (.+?), so purging .*")
_NOT_ADMITTED = re.compile(r"cannot store (\d+) of its partitions yet: start or remove (.+)")
_KEYS_DIFFERED = re.compile(r"\d+ keys differed")
_JUST_STAGED = re.compile(r"staged: (.*)")
_UNSTAGED = re.compile(r"not staged any more: (.*)")
_UNKNOWN_MESSAGE = re.compile(r"which has no ([A-Z]\w+)")
_CAUSES = {
    Cause.TOO_LATE: re.compile(r"^the request arrived too late$"),
    Cause.BUSY: re.compile(r"this node has more than it can serve|requests are in flight here"),
    Cause.KEY_EXISTS: re.compile(r"^the key exists already"),  # Release 0.6 too.
    Cause.UNKNOWN_USER: re.compile(r"^there is no user "),
    Cause.TOO_FEW_NODES: re.compile(r" needs at least \d+ nodes "),
    Cause.MEMBERS_CHANGING: re.compile(r"the members are changing"),
    Cause.REGION_UNDECIDED: re.compile(r"the cluster has (no region|the regions) "),
}
_PAIR_PROBLEMS = {
    "": PairProblem.NONE,
    "not compared yet": PairProblem.NOT_COMPARED,
    "a copy is still bootstrapping": PairProblem.BOOTSTRAPPING,
}


def waits_of(status: Status) -> list[Reason]:
    """Return the reason for each line of ``status.waiting_for``."""
    if status.wait_reasons is not None:
        return status.wait_reasons
    return [_wait(line) for line in status.waiting_for]


def warnings_of(status: Status) -> list[Reason]:
    """Return the reason for each line of ``status.warnings``."""
    if status.warning_reasons is not None:
        return status.warning_reasons
    members = {node.name for node in status.nodes}
    return [_warning(line, members) for line in status.warnings]


def blocked_tokens_of(facts: NodeFacts) -> list[Reason]:
    """Return the reason for each entry of ``facts.giving``."""
    if facts.giving_reasons is not None:
        return facts.giving_reasons
    return [
        sentences.tokens_blocked(tokens, obstacle, _down_in(obstacle))
        for tokens, obstacle in facts.giving
    ]


def own_warnings_of(facts: NodeFacts) -> list[Reason]:
    """Return the reason for each line of ``facts.warnings``."""
    if facts.warning_reasons is not None:
        return facts.warning_reasons
    return [_own_warning(text) for text in facts.warnings]


def exposure_of(vitals: NodeVitals) -> Concern | None:
    """Return the parts of ``vitals.exposure``, or None if the node is not exposed."""
    if vitals.exposure_concern is not None or not vitals.exposure:
        return vitals.exposure_concern
    problem, _, advice = vitals.exposure.partition(": ")
    return Concern(problem, advice)


def expiry_of(certificate: ExpiringCertificate) -> Concern:
    """Return the parts of ``certificate.warning``."""
    if certificate.concern is not None:
        return certificate.concern
    problem, _, advice = certificate.warning.rpartition(": ")
    return Concern(problem, advice)


def problem_kind_of(pair: PairSync) -> str:
    """Return the `PairProblem` that ``pair.problem`` describes."""
    if pair.problem_kind:
        return pair.problem_kind
    if _KEYS_DIFFERED.fullmatch(pair.problem):
        return PairProblem.KEYS_DIFFERED
    return _PAIR_PROBLEMS.get(pair.problem, PairProblem.OTHER)


def changes_of(changed: Changed) -> list[Reason]:
    """Return the reason for each line of ``changed.done``."""
    if changed.done_reasons is not None:
        return changed.done_reasons
    return [_change(line) for line in changed.done]


def has_cause(error: DynamoError, cause: Cause) -> bool:
    """Return whether ``error`` has this ``cause``."""
    stated, _ = stated_cause(error)
    if stated:
        return stated == cause
    # A release before 0.6 states no cause, so recognize the wording of its message.
    return cause in _CAUSES and _CAUSES[cause].search(error.message) is not None


def is_unknown_message(error: DynamoError, kind: type[Message]) -> bool:
    """Return whether ``error`` says that a node's release lacks the message ``kind``."""
    stated, subject = stated_cause(error)
    if stated:
        return stated == Cause.UNKNOWN_MESSAGE and subject == kind.__name__
    # A release before 0.6 states no cause, so recognize the wording of its message.
    found = _UNKNOWN_MESSAGE.search(error.message)
    return found is not None and found[1] == kind.__name__


def lacks_everywhere(error: DynamoError) -> bool:
    """Return whether a node before release 0.4 has taken w="everywhere" for a number."""
    return isinstance(error, InvalidRequest) and error.message.startswith(f"w={EVERYWHERE}:")


def _change(line: str) -> Reason:
    for kind, pattern in ((Kind.JUST_STAGED, _JUST_STAGED), (Kind.UNSTAGED, _UNSTAGED)):
        if found := pattern.fullmatch(line):
            return Reason(kind, line, detail=found[1])
    return Reason(Kind.OTHER, line)


def _wait(line: str) -> Reason:
    """Parse a line of `Status.waiting_for` from a release before 0.6."""
    if found := _TOKENS_BLOCKED.fullmatch(line):
        node, text, tokens, obstacle = found.groups()
        down = SomeNames(_down_in(obstacle))
        return Reason(Kind.TOKENS_BLOCKED, text, node, int(tokens), obstacle, awaited=down)
    if found := _STAGED.fullmatch(line):
        node, text, change = found.groups()
        return Reason(Kind.STAGED, text, node, detail=change)
    if _REPLICAS_CHANGING.fullmatch(line):
        return Reason(Kind.REPLICAS_CHANGING, line)
    if found := _TOMBSTONES_BLOCKED.fullmatch(line):
        return Reason(Kind.TOMBSTONES_BLOCKED, line, amount=int(found[1]))
    if found := _ALL_PURGING_BLOCKED.fullmatch(line):
        node, text = found.groups()
        return Reason(Kind.ALL_PURGING_BLOCKED, text, node)
    return Reason(Kind.OTHER, line)


def _down_in(obstacle: str) -> tuple[str, ...]:
    found = _MEMBER_DOWN.match(obstacle)
    return (found[1],) if found else ()


def _warning(line: str, members: Container[str]) -> Reason:
    name, _, text = line.partition(": ")
    if name in members:
        return _own_warning(text)._replace(node=name)
    return Reason(Kind.OTHER, line)


def _own_warning(text: str) -> Reason:
    """Parse a warning that a node of a release before 0.6 has reported about itself."""
    if found := _REMOVAL_UNSETTLED.fullmatch(text):
        removed, awaited = map(_names, found.groups())
        return Reason(Kind.REMOVAL_UNSETTLED, text, awaited=awaited, removed=removed)
    if found := _NOT_ADMITTED.fullmatch(text):
        return Reason(Kind.NOT_ADMITTED, text, amount=int(found[1]), awaited=_names(found[2]))
    return Reason(Kind.OTHER, text)


def _names(text: str) -> SomeNames:
    names = text.removesuffix(" and others")
    return SomeNames(tuple(names.split(", ")), has_more=names != text)
