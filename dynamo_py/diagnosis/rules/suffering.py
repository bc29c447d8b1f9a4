"""Requests that fail or are slow, if no other finding explains them.

These rules run last, and make sure that a cluster whose clients suffer is never called healthy.
They know no cause, so they name the node, key, client or bucket that stands out from the others.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from statistics import median

from dynamo_py.diagnosis.findings import Code, Finding, Severity
from dynamo_py.diagnosis.markup import code, command, without_code
from dynamo_py.diagnosis.rules.instability import outages_of
from dynamo_py.diagnosis.situation import Situation
from dynamo_py.diagnosis.symptoms import MAIN_SHARE, Seen, Suffering, Symptom, symptoms_of
from dynamo_py.diagnosis.words import NAMED_MAX, ago, client, counted, listed, nodes_named
from dynamo_py.replica.conflicts import shown_key
from dynamo_py.wire.client.vitals import DELAYED_S

STANDS_OUT_FACTOR = 4
"""A node stands out if its figure is this many times the median of the other nodes."""
PAUSED_MS_MIN, LAG_MS_MIN = 1000, 30
"""The total of a node's pauses, and the lag of its event loop, from which it can stand out."""
OUTAGE_MS = 30_000
"""Clients can notice an outage this long before the other nodes declare the node down."""

_BAD_DISKS = {Code.DAMAGE, Code.DISK_FAILED, Code.HUNG_DISK, Code.DISK_FULL, Code.SLOW_DISK}
_BAD_LINKS = {Code.BROKEN_LINK, Code.LOSSY_LINK, Code.SLOW_LINK, Code.REGION_BEHIND}
_BAD_NODES = {
    *(Code.NODE_DOWN, Code.CERTIFICATE_REJECTED, Code.NODE_PAUSES, Code.NODE_FLAPPING),
    *(Code.FILE_LIMIT, Code.NOT_SERVING),
}
_BAD_LOAD = {
    *(Code.LARGE_VALUES, Code.NOISY_CLIENT, Code.HOT_KEY, Code.HOT_GROUP, Code.TOMBSTONE_SCANS),
    *(Code.HELD_KEY, Code.CONTENDED_KEY),
}
_OBSTACLES = _BAD_DISKS | _BAD_LINKS | _BAD_NODES | _BAD_LOAD
_EXPLAINED_BY = {
    Suffering.FAILING: _OBSTACLES,
    Suffering.SLOW: _OBSTACLES,
    Suffering.STARVED: {Code.CONTENDED_KEY, Code.HELD_KEY},
    Suffering.REFUSED: {Code.FILE_LIMIT, Code.UNUSABLE_ADDRESS},
}
"""The warnings that make a finding about the symptom unnecessary."""
_SUSPECTS = (Code.NO_MAJORITY, Code.LARGE_VALUES, Code.HELD_KEY, Code.NOISY_CLIENT, Code.HOT_KEY)
"""The notes that may explain failed or slow requests, the likeliest first."""
_ADVICE = {
    "PermissionDenied": f"grant the right with {command('security grant')}, or correct the client",
    "TooManySiblings": "make the client merge the siblings, and put with the context of its read",
    "CursorExpired": (
        f"restart the reader without its cursor, and raise {code('change_log_bytes')} if it falls"
        " behind again"
    ),
    "HTTP 401": "correct the client's credential",
    "HTTP 413": "make the client send smaller values",
}


def findings(found: Situation, others: Sequence[Finding]) -> Iterator[Finding]:
    """Yield a warning for each symptom that no warning among ``others`` explains."""
    warned = {each.code for each in others if each.severity > Severity.NOTE}
    for symptom in symptoms_of(found.vitals_of.values(), has_regions=bool(found.regions)):
        if warned & _EXPLAINED_BY.get(symptom.suffering, set()):
            continue
        match symptom.suffering:
            case Suffering.FAILING | Suffering.SLOW:
                yield _unexplained(symptom, found, others)
            case Suffering.STARVED:
                yield _starved(symptom, found)
            case Suffering.REFUSED:
                yield _refused(symptom, found)
            case Suffering.LOCKED_OUT:
                yield _locked_out(symptom, found)
            case _ if _kind(symptom.seen[0]) != "TooManySiblings" or Code.SIBLINGS not in warned:
                yield _rejected(symptom, found)


def _kind(seen: Seen) -> str:
    return seen.problem.kind


def _node(seen: Seen) -> str:
    return seen.node


def _client(seen: Seen) -> str:
    return client(seen.problem.user, seen.problem.host) if seen.problem.host else ""


def _bucket(seen: Seen) -> str:
    return f"bucket {seen.problem.bucket}" if seen.problem.bucket else ""


def _key(seen: Seen) -> str:
    return f"key {shown_key(seen.problem.key)}" if seen.problem.key else ""


def _names(ranked: Sequence[tuple[str, int]]) -> list[str]:
    return [name for name, _ in ranked]


def _evidence(symptom: Symptom, found: Situation, noun: str, outcome: str) -> str:
    """Say how many requests had which ``outcome``, when, where, and whose they were."""
    operations = ", ".join(_names(symptom.ranked(lambda each: each.problem.operation))[:NAMED_MAX])
    parts = [
        f"{counted(symptom.total, noun)} ({operations}) {outcome}",
        f"most recently {ago(symptom.age_ms)}",
        f"on {found.machines.listed(_names(symptom.ranked(_node)))}",
    ]
    for word, name_of in (("from", _client), ("in", _bucket)):
        if names := _names(symptom.ranked(name_of)):
            main = symptom.main(name_of) if names[1:] else None
            parts.append(f"mostly {word} {main}" if main else f"{word} {listed(names)}")
    examples = symptom.ranked(lambda each: each.problem.example)
    return ", ".join(parts) + (f": {without_code(examples[0][0])}" if examples else "")


def _failed_with(symptom: Symptom) -> str:
    return f"failed with {listed(_names(symptom.ranked(_kind)))}"


def _longest(symptom: Symptom) -> str:
    return f"{max(each.problem.longest_ms for each in symptom.seen) / 1000:.1f} s"


def _rejected(symptom: Symptom, found: Situation) -> Finding:
    kind = _kind(symptom.seen[0])
    # An error about the state of the data says more about the bucket than about the client.
    is_of_data = kind in ("CursorExpired", "TooManySiblings", "WrongState")
    order = (_bucket, _client) if is_of_data else (_client, _bucket)
    culprit = next(filter(None, map(symptom.main, order)), "")
    culprit = culprit or listed(_names(symptom.ranked(_client))) or "cluster"
    advice = _ADVICE.get(kind, "look for the error's message in the client's log")
    evidence = _evidence(symptom, found, "request", _failed_with(symptom))
    remedy = f"resolve the {kind} errors of {culprit}: {advice}"
    return Finding(Code.REQUESTS_REJECTED, Severity.WARNING, culprit, evidence, remedy)


def _locked_out(symptom: Symptom, found: Situation) -> Finding:
    culprit = symptom.main(_client) or listed(_names(symptom.ranked(_client))) or "cluster"
    evidence = _evidence(symptom, found, "connection", "failed")
    remedy = f"correct the credential or the TLS settings of {culprit}, or block its address"
    return Finding(Code.LOGINS_FAILING, Severity.WARNING, culprit, evidence, remedy)


def _refused(symptom: Symptom, found: Situation) -> Finding:
    names = _names(symptom.ranked(_node))
    evidence = _evidence(symptom, found, "connection", "had to be refused or closed")
    remedy = (
        f"read the log of {found.machines.listed(names)}, and look for a client that leaks"
        f" connections with {code('ss -tn')}, or raise {code('server.client_connections_max')}"
    )
    culprit = found.machines.named(names)
    return Finding(Code.CONNECTIONS_REFUSED, Severity.WARNING, culprit, evidence, remedy)


def _starved(symptom: Symptom, found: Situation) -> Finding:
    culprit = symptom.main(_key) or symptom.main(_bucket) or symptom.main(_client) or "cluster"
    outcome = f"lost again, after their clients had kept losing for up to {_longest(symptom)}"
    remedy = (
        f"run fewer concurrent transactions and updates on {culprit}, make them shorter, or spread"
        f" them over more keys; {command('top')} shows the effect"
    )
    evidence = _evidence(symptom, found, "conditional write", outcome)
    return Finding(Code.CONTENDED_KEY, Severity.WARNING, culprit, evidence, remedy)


def _unexplained(symptom: Symptom, found: Situation, others: Sequence[Finding]) -> Finding:
    is_slow = symptom.suffering is Suffering.SLOW
    slow = f"took between {DELAYED_S:g} s and {_longest(symptom)}"
    evidence = _evidence(symptom, found, "request", slow if is_slow else _failed_with(symptom))
    culprit, reason = next(_outliers(symptom, found, others), ("cluster", ""))
    verdict = f"{culprit} stands out, because {reason}" if reason else "nothing stands out"
    remedy = (
        f"find out why requests {'are slow' if is_slow else 'fail'}, starting with"
        f" {culprit if reason else 'the load'}: run {command('top')}, and read the nodes' logs"
    )
    kind = Code.REQUESTS_SLOW if is_slow else Code.REQUESTS_FAILING
    evidence += f"; the cause is unknown, and {verdict}"
    return Finding(kind, Severity.WARNING, culprit, evidence, remedy)


def _outliers(
    symptom: Symptom, found: Situation, others: Sequence[Finding]
) -> Iterator[tuple[str, str]]:
    """Yield each culprit that stands out, with the reason. The likeliest comes first."""
    yield from _unsteady_nodes(symptom, found)
    for suspect in _SUSPECTS:
        yield from ((each.culprit, each.evidence) for each in others if each.code is suspect)
    has_most = "it has most of these requests"
    if key := symptom.main(_key):
        yield key, has_most
    busy_ms: Counter[str] = Counter()
    buckets = set(_names(symptom.ranked(_bucket)))
    for load in (each for node in found.activity for each in node.clients if not each.background):
        busy_ms[client(load.user, load.host)] += load.busy_ms
        buckets.add(f"bucket {load.bucket}")
    # A name stands out only if there are others, so the only node, client or bucket comes last.
    node, sender, bucket = map(symptom.main, (_node, _client, _bucket))
    if node and len(found.nodes) > 1:
        yield nodes_named([node]), has_most
    if len(busy_ms) > 1:
        ((busiest, its_ms),) = busy_ms.most_common(1)
        if its_ms >= MAIN_SHARE * busy_ms.total():
            yield busiest, "it has most of the requests in flight"
    if bucket and len(buckets) > 1:
        yield bucket, has_most
    yield from ((name, has_most) for name in (sender, bucket) if name)


def _unsteady_nodes(symptom: Symptom, found: Situation) -> Iterator[tuple[str, str]]:
    """Yield the nodes that were down at the time, or whose process runs worse than the others."""
    for name, (_, age_ms) in outages_of(found).items():
        if symptom.age_ms <= age_ms + OUTAGE_MS:
            yield nodes_named([name]), f"it went down {ago(age_ms)}"
    vitals = found.vitals_of
    if name := _highest({n: each.pauses.total_ms for n, each in vitals.items()}, PAUSED_MS_MIN):
        yield nodes_named([name]), f"its process has paused for {vitals[name].pauses.total_ms:,} ms"
    if name := _highest({n: each.lag_ms for n, each in vitals.items()}, LAG_MS_MIN):
        yield nodes_named([name]), f"its event loop lags by {vitals[name].lag_ms:,} ms"


def _highest(figures: dict[str, int], least: int) -> str:
    """Return the node whose figure is far above the others and at least ``least``, or ""."""
    name = max(figures, key=figures.__getitem__)
    rest = [figure for other, figure in figures.items() if other != name]
    return name if figures[name] >= max(least, STANDS_OUT_FACTOR * median(rest or [0])) else ""
