"""Requests that fail or are slow.

These rules run last, so that every symptom appears in the diagnosis: in the evidence of the warning
that explains it, or as a warning about the keys, buckets, nodes and clients that stand out.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import median

from dynamo_py.server.diagnosis.distances import slower_link
from dynamo_py.server.diagnosis.findings import BAD_LINKS, BAD_STORES, Code, Finding, Severity
from dynamo_py.server.diagnosis.markup import code, command, lines, without_code
from dynamo_py.server.diagnosis.outliers import (
    STANDS_OUT_FACTOR,
    bucket_of,
    client_of,
    key_of,
    kind_of,
    node_of,
    outliers,
)
from dynamo_py.server.diagnosis.rules.client_hosts import hoarder
from dynamo_py.server.diagnosis.rules.instability import (
    NETWORK,
    cut_off_by_network,
    outages_of,
    restarts_of,
)
from dynamo_py.server.diagnosis.situation import Situation
from dynamo_py.server.diagnosis.symptoms import (
    OF_DISKS,
    OF_ONE_NODE,
    NodeProblem,
    Suffering,
    Symptom,
)
from dynamo_py.server.diagnosis.words import NAMED_MAX, ago, client, counted, listed, nodes_named
from dynamo_py.wire.client.vitals import DELAYED_S, LOGIN, QUEUED, QUEUED_S, SLOW_S, TLS

PAUSED_MS_MIN, LAG_MS_MIN = 1000, 30
"""The total of a node's pauses, and the lag of its event loop, from which it can stand out."""
OUTAGE_MS = 30_000
"""Clients can notice an outage this long before the other nodes declare the node down."""

_CLUSTER = "cluster"
_BAD_DISKS = {*BAD_STORES, Code.SLOW_DISK}
_BAD_NODES = {
    *(Code.NODE_DOWN, Code.CERTIFICATE_REJECTED, Code.NODE_PAUSES, Code.NODE_FLAPPING),
    *(Code.FILE_LIMIT, Code.NOT_SERVING, Code.NODE_BUSY),
}
_BAD_HANDSHAKES = {Code.CERTIFICATE_REJECTED, Code.CERTIFICATE_EXPIRING, Code.UNUSABLE_ADDRESS}
_BAD_LOAD = {
    *(Code.LARGE_VALUES, Code.NOISY_CLIENT, Code.HOT_KEY, Code.HOT_GROUP, Code.TOMBSTONE_SCANS),
    *(Code.HELD_KEY, Code.CONTENDED_KEY),
}
_OBSTACLES = _BAD_DISKS | BAD_LINKS | _BAD_NODES | _BAD_LOAD
_EXPLAINED_BY = {
    Suffering.FAILING: _OBSTACLES,
    Suffering.SLOW: _OBSTACLES,
    Suffering.SLOW_TRANSFER: {Code.NODE_PAUSES, Code.LARGE_VALUES},
    Suffering.SHED: {Code.NODE_PAUSES},
    Suffering.STARVED: {Code.CONTENDED_KEY, Code.HELD_KEY},
    Suffering.QUEUED: _BAD_DISKS | BAD_LINKS | _BAD_NODES,
    Suffering.REFUSED: {Code.FILE_LIMIT, Code.UNUSABLE_ADDRESS},
}
"""The warnings that can cause each kind of suffering. See `_explains`."""
_SUSPECTS = (Code.NO_MAJORITY, Code.LARGE_VALUES, Code.HELD_KEY, Code.NOISY_CLIENT, Code.HOT_KEY)
"""The notes that may explain failed or slow requests, the likeliest first."""
_OF_LIMITS = ("Overloaded", "HTTP 503")
"""The errors whose messages name their cause, which is a limit."""
_ADVICE = {
    "PermissionDenied": f"if the client needs the right, use {command('security grant')}",
    "TooManySiblings": "make the client put the merged siblings with the context of its read",
    "CursorExpired": "restart the reader without its cursor",
    "LockLost": f"take the lock with a longer {code('ttl')}",
    "Locked": "hold the lock for less time",
    "UnreadableValue": "make the bucket's codec and the client's model fit the stored values",
    "SiblingsFound": "give the bucket or the update a resolver",
    "HTTP 413": "make the client send smaller values",
}


def with_symptoms(others: Sequence[Finding], found: Situation) -> list[Finding]:
    """Add each symptom to the warnings among ``others`` that explain it, or as a new warning."""
    findings = sorted(others, key=lambda each: each.rank)
    causes = [place for place, each in enumerate(findings) if found.can_explain(each)]
    for symptom in found.symptoms:
        suffering, rest = symptom
        for place in causes:
            cause = findings[place]
            if explained := [each for each in rest if _explains(cause, suffering, each)]:
                rest = [each for each in rest if not _explains(cause, suffering, each)]
                effect = f"meanwhile, {_count(Symptom(suffering, explained))}"
                findings[place] = cause._replace(evidence=lines(cause.evidence, effect))
        if (unexplained := Symptom(suffering, rest)).is_significant:
            findings.append(_finding(unexplained, found, others))
    return findings


def _explains(cause: Finding, suffering: Suffering, seen: NodeProblem) -> bool:
    kind = seen.problem.kind
    # The load on one bucket can slow down the others, but their errors are a problem of their own.
    if cause.bucket not in ("", seen.problem.bucket) and suffering is not Suffering.SLOW:
        return False
    if cause.hosts:
        is_on_the_way = suffering is Suffering.SLOW_TRANSFER or (
            seen.problem.is_reported and suffering in (Suffering.FAILING, Suffering.SLOW)
        )
        return is_on_the_way and seen.problem.host in cause.hosts
    if seen.problem.operation == TLS:  # A client that rejects a bad certificate is not at fault.
        return cause.code in _BAD_HANDSHAKES and seen.node in cause.nodes
    if kind == "TooManySiblings":
        return cause.code is Code.SIBLINGS
    if kind == "Locked" or (kind == QUEUED and cause.code is Code.STUCK_LOCK):
        return cause.code is Code.STUCK_LOCK and cause.culprit == key_of(seen)
    if cause.code is Code.UNUSABLE_ADDRESS and seen.problem.is_reported and seen.node:
        return seen.node in cause.nodes
    if kind in OF_DISKS:
        return cause.code in _BAD_DISKS
    if kind in OF_ONE_NODE and seen.node not in cause.nodes:
        return False
    return cause.code in _EXPLAINED_BY.get(suffering, ())


def _finding(symptom: Symptom, found: Situation, others: Sequence[Finding]) -> Finding:
    culprit = listed(_culprits(symptom, found))
    match symptom.suffering:
        case Suffering.FAILING if symptom.main(lambda each: kind_of(each) in OF_DISKS):
            name = Code.REQUESTS_FAILING
            remedy = "check the free space and the health of the disk that has caused these errors"
            culprit = found.machines.named(_nodes(symptom)) or culprit
        case Suffering.FAILING | Suffering.SLOW:
            return _unexplained(symptom, found, others)
        case Suffering.SLOW_TRANSFER:
            name = Code.REQUESTS_SLOW
            remedy = f"check the bandwidth of {culprit}"
        case Suffering.UNSELECTIVE:
            name = Code.UNSELECTIVE_FINDS
            remedy = f"give the finds of {culprit} an index with the fields of {code('where')}"
        case Suffering.STARVED:
            name = Code.CONTENDED_KEY
            remedy = f"run fewer concurrent transactions and updates on {culprit}"
        case Suffering.QUEUED:
            name = Code.CONTENDED_KEY
            remedy = f"shorten the queues for {culprit}: hold each lock briefly"
        case Suffering.REFUSED:
            name = Code.CONNECTIONS_REFUSED
            remedy = f"run {code('ss -tn')} on {culprit} to see which client holds the connections"
            if held := hoarder(_nodes(symptom), found):
                culprit = f"{culprit} and {held[0]}"
                remedy = f"make {held[0]} close some of its {held[1]:,} connections"
            elif "client port" in _example(symptom):  # The other limits are no settings.
                remedy = f"raise {code('server.client_connections_max')} on {culprit}"
        case Suffering.SHED:
            name = Code.CONNECTIONS_REFUSED
            remedy = f"check whether {symptom.main(client_of) or 'a client'} keeps reconnecting"
        case Suffering.LOCKED_OUT:
            name = Code.LOGINS_FAILING
            remedy = f"correct the credential of {culprit}"
            if symptom.main(lambda each: each.problem.operation) != LOGIN:  # Either may be wrong.
                nodes = found.machines.listed(_nodes(symptom))
                remedy = f"compare the TLS settings of {culprit} with the certificate of {nodes}"
        case Suffering.REJECTED:
            name = Code.REQUESTS_REJECTED
            kind = kind_of(symptom.seen[0])
            source = "the evidence" if _example(symptom) else "the client's log"
            advice = _ADVICE.get(kind, f"see the error's message in {source}")
            remedy = f"resolve the {kind} errors of {culprit}: {advice}"
    return Finding(name, Severity.WARNING, culprit, _evidence(symptom, found), remedy)


def _culprits(symptom: Symptom, found: Situation) -> list[str]:
    """Return the names that stand out, among those that can cause this kind of suffering."""
    if symptom.suffering is Suffering.SHED and (main := symptom.main(client_of)):
        return [main]
    if symptom.suffering in (Suffering.REFUSED, Suffering.SHED):
        return [found.machines.named(_nodes(symptom))]
    if symptom.suffering is Suffering.SLOW_TRANSFER:  # Only the two ends can be at fault.
        return [symptom.main(client_of) or next(outliers(symptom, found, node_of), _CLUSTER)]
    if _is_of_identity(symptom):
        main = symptom.main(client_of)
        return [main] if main else _names(symptom.ranked(client_of)) or [_CLUSTER]
    # A starving or waiting client is the victim, and any node would have to read the same records.
    is_of_data = symptom.suffering in (Suffering.STARVED, Suffering.QUEUED, Suffering.UNSELECTIVE)
    is_of_data |= symptom.main(kind_of) == "Locked"
    dimensions = [key_of, bucket_of] if is_of_data else [key_of, bucket_of, node_of, client_of]
    if symptom.main(kind_of) == "QuorumNotMet":  # No client keeps a replica from answering.
        dimensions = [each for each in dimensions if each is not client_of]
    if names := list(outliers(symptom, found, *dimensions)):
        return names
    if symptom.suffering in (Suffering.FAILING, Suffering.SLOW):
        return [_CLUSTER]
    # These requests are at fault even if there are no others with which to compare them.
    return [symptom.main(key_of) or symptom.main(bucket_of) or symptom.main(client_of) or _CLUSTER]


def _is_of_identity(symptom: Symptom) -> bool:
    """Return whether the requests fail because of their sender, whatever they ask for."""
    return symptom.suffering is Suffering.LOCKED_OUT or symptom.main(kind_of) == "PermissionDenied"


def _names(ranked: Sequence[tuple[str, int]]) -> list[str]:
    return [name for name, _ in ranked]


def _nodes(symptom: Symptom) -> list[str]:
    return _names(symptom.ranked(lambda each: each.node))


def _example(symptom: Symptom) -> str:
    return next(iter(_names(symptom.ranked(lambda each: each.problem.example))), "")


def _count(symptom: Symptom) -> str:
    """Say how many requests had which outcome, and when."""
    noun, outcome = _outcome(symptom)
    operations = ", ".join(_names(symptom.ranked(lambda each: each.problem.operation))[:NAMED_MAX])
    source = ", according to their clients" if symptom.is_reported else ""
    when = f"most recently {ago(symptom.age_ms)}"
    return f"{counted(symptom.total, noun)} ({operations}) {outcome}, {when}{source}"


def _evidence(symptom: Symptom, found: Situation) -> str:
    """Count the requests, say where and whose they were, and quote their error."""
    parts = []
    if nodes := _nodes(symptom):
        parts.append(f"on {found.machines.listed(nodes)}")
    # A request that a node sheds may have no user yet, and is no further client beside its host's.
    shed = {client("", each.problem.host) for each in symptom.seen if each.problem.user}
    for word, name_of in (("from", client_of), ("in", bucket_of)):
        main = symptom.main(name_of)
        if names := [n for n in _names(symptom.ranked(name_of)) if n not in shed]:
            is_mostly = main in names and len(names) > 1
            parts.append(f"mostly {word} {main}" if is_mostly else f"{word} {listed(names)}")
    # A key can be a secret, so it is named only if it can matter.
    if (key := symptom.main(key_of)) and not _is_of_identity(symptom):
        parts.append(f"mostly for {key}")
    return lines(_count(symptom), ", ".join(parts), without_code(_example(symptom)))


def _outcome(symptom: Symptom) -> tuple[str, str]:
    """Return the noun for the affected requests, and what has happened to them."""
    longest = f"{max(each.problem.longest_ms for each in symptom.seen) / 1000:.1f} s"
    failed = "request", f"failed with {listed(_names(symptom.ranked(kind_of)))}"
    return {
        Suffering.SLOW: ("request", f"took between {DELAYED_S:g} s and {longest}"),
        Suffering.SLOW_TRANSFER: (
            "request",
            f"waited between {SLOW_S:g} s and {longest} for the client to send or read the data",
        ),
        Suffering.UNSELECTIVE: ("page", f"had no record that passed {code('where')}"),
        Suffering.STARVED: (
            "conditional write",
            f"lost again, after their clients had kept losing for up to {longest}",
        ),
        Suffering.QUEUED: (
            "request",
            f"waited between {QUEUED_S:g} s and {longest} behind other waiters for a lock",
        ),
        Suffering.REFUSED: ("connection", "had to be refused or closed"),
        Suffering.SHED: ("connection", "had to be refused"),
        Suffering.LOCKED_OUT: ("connection", "failed"),
    }.get(symptom.suffering, failed)


def _unexplained(symptom: Symptom, found: Situation, others: Sequence[Finding]) -> Finding:
    is_slow = symptom.suffering is Suffering.SLOW
    is_at_limit = symptom.main(kind_of) in _OF_LIMITS and bool(_example(symptom))
    reasons = dict(_absent_nodes(symptom, found, others))
    is_of_outage = bool(reasons) and symptom.main(kind_of) == "QuorumNotMet"
    reasons.update(_slower_links(symptom, found))
    for name in _culprits(symptom, found):
        if name != _CLUSTER:
            reasons.setdefault(name, "it has most of these requests")
    if not reasons and not is_at_limit:
        reasons = dict(list(_suspects(found, others))[:1])
    if not reasons and symptom.is_reported and (main := symptom.main(client_of)):
        reasons[main] = "the nodes have not noticed its problems"
    verdicts = [f"{name} stands out, because {reason}" for name, reason in reasons.items()]
    culprit = listed(list(reasons))
    start = culprit or "the load"
    if is_at_limit:
        start = "the limit in the message" + (culprit and f" and {culprit}")
    elif not is_of_outage:
        first, *rest = verdicts or ["nothing stands out"]
        verdicts = [f"the cause is unknown, and {first}", *rest]
    problem = "requests are slow" if is_slow else "requests fail"
    tool = "the clients' logs" if symptom.is_reported else command("top")
    remedy = f"use {tool} to find out why {problem}, starting with {start}"
    kind = Code.REQUESTS_SLOW if is_slow else Code.REQUESTS_FAILING
    evidence = lines(_evidence(symptom, found), *verdicts)
    return Finding(kind, Severity.WARNING, culprit or _CLUSTER, evidence, remedy)


def _absent_nodes(
    symptom: Symptom, found: Situation, others: Sequence[Finding]
) -> Iterator[tuple[str, str]]:
    """Yield the nodes that were down at the time or do not serve, each with the reason."""
    cut_off = cut_off_by_network(found)
    if any(symptom.age_ms <= each.age_ms + OUTAGE_MS for each in cut_off):
        yield NETWORK, "most nodes seemed to be down while they ran"
    running = {each.peer for each in cut_off}
    agreed = {name: age_ms for name, (_, age_ms) in outages_of(found).items()}
    for name, age_ms in (restarts_of(found) | agreed).items():
        vitals = found.vitals_of.get(name)
        was_back = vitals and symptom.first_age_ms + OUTAGE_MS < vitals.uptime_ms < age_ms
        if symptom.age_ms <= age_ms + OUTAGE_MS and name not in running and not was_back:
            yield nodes_named([name]), f"it went down {ago(age_ms)}"
    for each in others:
        if each.code is Code.NOT_SERVING and not found.is_ignored(each):
            yield each.culprit, "it serves no requests"


def _slower_links(symptom: Symptom, found: Situation) -> Iterator[tuple[str, str]]:
    """Yield the link between regions for which most of the requests may have waited, if any."""
    reasons: dict[str, str] = {}

    def link_of(seen: NodeProblem) -> str:
        vitals = found.vitals_of.get(seen.node)
        if not (link := vitals and slower_link(seen.problem, vitals.distances)):
            return ""
        regions = listed(sorted((found.status_of[seen.node].region, link.region)))
        name = f"link between regions {regions}"
        reasons[name] = f"a round trip takes {link.round_trip_ms:,} ms, not {link.usual_ms:,} ms"
        return name

    if name := symptom.main(link_of):
        yield name, reasons[name]


def _suspects(found: Situation, others: Sequence[Finding]) -> Iterator[tuple[str, str]]:
    """Yield the possible causes of problems that are spread evenly. The likeliest comes first."""
    vitals = found.vitals_of
    if name := _highest({n: each.pauses.total_ms for n, each in vitals.items()}, PAUSED_MS_MIN):
        yield nodes_named([name]), f"its process has paused for {vitals[name].pauses.total_ms:,} ms"
    if name := _highest({n: each.lag_ms for n, each in vitals.items()}, LAG_MS_MIN):
        yield nodes_named([name]), f"its event loop lags by {vitals[name].lag_ms:,} ms"
    for suspect in _SUSPECTS:
        for each in others:
            if each.code is suspect and not found.is_ignored(each):
                yield each.culprit, each.evidence


def _highest(figures: dict[str, int], least: int) -> str:
    """Return the node whose figure is far above the others and at least ``least``, or ""."""
    name = max(figures, key=figures.__getitem__)
    rest = [figure for other, figure in figures.items() if other != name]
    return name if figures[name] >= max(least, STANDS_OUT_FACTOR * median(rest or [0])) else ""
