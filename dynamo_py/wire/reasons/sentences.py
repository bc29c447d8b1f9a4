"""Builds each kind of `Reason` from its data, together with its sentence.

No decision of this release depends on the wording. However, the tools of release 0.5 recognize
these sentences by it, and lose a finding if it changes.
"""

from __future__ import annotations

from collections.abc import Collection

from dynamo_py.wire.client.cluster import Reason, SomeNames
from dynamo_py.wire.client.vitals import Concern
from dynamo_py.wire.reasons.kinds import Kind

NAMED_MAX = 5
"""Maximum number of names in `SomeNames`. In a large cluster, every node may report the reason."""
NO_ANSWER = "no answer"
"""The start of `no_answer_within`, which only the process that has written it may look for."""


def wait_line(reason: Reason) -> str:
    """Return the line of `Status.waiting_for`."""
    return f"{reason.node} {reason.text}" if reason.node else reason.text


def warning_line(reason: Reason) -> str:
    """Return the line of `Status.warnings`."""
    return f"{reason.node}: {reason.text}" if reason.node else reason.text


def concern_line(concern: Concern) -> str:
    """Return a warning about security as one line."""
    return f"{concern.problem}: {concern.advice}"


def other(text: str, node: str = "") -> Reason:
    """Return a reason that is only shown to people."""
    return Reason(Kind.OTHER, text, node)


def staged(node: str, change: str) -> Reason:
    """Report that ``change``, such as ``leave``, is staged for the member ``node``."""
    text = f"is staged to {change}: `dyn-cli cluster plan`, then `commit`"
    return Reason(Kind.STAGED, text, node, detail=change)


def just_staged(change: str) -> Reason:
    """Report that a request has staged ``change``, which is a line of `Changed.staged`."""
    return Reason(Kind.JUST_STAGED, f"staged: {change}", detail=change)


def unstaged(change: str) -> Reason:
    """Report that a request has discarded the staged ``change``."""
    return Reason(Kind.UNSTAGED, f"not staged any more: {change}", detail=change)


def no_answer_within(timeout_s: float) -> str:
    """Describe a timeout, for example as an entry of `NodeUnavailable.reasons`."""
    return f"{NO_ANSWER} within {timeout_s:g} s"


def member_down(name: str) -> str:
    """Describe the obstacle that a member is down."""
    return f"{name} is down"


def tokens_blocked(tokens: int, obstacle: str, down: Collection[str] = ()) -> Reason:
    """Report tokens that cannot be given away. ``down`` are the members that cause ``obstacle``."""
    text = f"cannot give {_counted(tokens, 'token')} away: {obstacle}"
    return Reason(Kind.TOKENS_BLOCKED, text, amount=tokens, detail=obstacle, awaited=_some(down))


def replicas_changing(region: str, current: int, target: int, obstacle: str) -> Reason:
    """Report an unfinished change of N. ``region`` is empty if the cluster has only one."""
    where = f" in region {region}" if region else ""
    text = f"the number of replicas{where} is changing to {target} (now {current}): {obstacle}"
    return Reason(Kind.REPLICAS_CHANGING, text)


def tombstones_blocked(keys: int, obstacle: str) -> Reason:
    """Report tombstones that wait for ``obstacle``, such as ``n3, which is down``."""
    text = f"tombstones of {_counted(keys, 'key')} wait for {obstacle}"
    return Reason(Kind.TOMBSTONES_BLOCKED, text, amount=keys)


def all_purging_blocked(node: str) -> Reason:
    """Report that the member ``node`` is down, and has not been confined to neighbourhoods."""
    text = "may have records of any partition, so all purging waits: start or remove it"
    return Reason(Kind.ALL_PURGING_BLOCKED, text, node)


def removal_unsettled(removed: Collection[str], down: Collection[str]) -> Reason:
    """Report that the members ``down`` have not confirmed the removal of ``removed``."""
    text = (
        f"cannot settle the removal of {named(_some(removed))} without {named(_some(down))}, so"
        " purging waits in the partitions of the removed nodes: start or remove all dead nodes"
    )
    return Reason(Kind.REMOVAL_UNSETTLED, text, awaited=_some(down), removed=_some(removed))


def not_admitted(partitions: int, down: Collection[str]) -> Reason:
    """Report that the members ``down`` have not admitted a node to some of its partitions."""
    text = f"cannot store {partitions} of its partitions yet: start or remove {named(_some(down))}"
    return Reason(Kind.NOT_ADMITTED, text, amount=partitions, awaited=_some(down))


def named(some: SomeNames) -> str:
    """Format names, such as ``n1, n2`` or ``n1, n2, n3, n4, n5 and others``."""
    return ", ".join(some.names) + (" and others" if some.has_more else "")


def _some(names: Collection[str]) -> SomeNames:
    return SomeNames(tuple(sorted(names)[:NAMED_MAX]), has_more=len(names) > NAMED_MAX)


def _counted(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"
