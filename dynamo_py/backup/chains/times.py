"""Chooses the state that ``restore --at`` restores. This module does no I/O."""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from typing import NamedTuple

from dynamo_py.backup.chains.chain import Chain, ChainLink, read_chain
from dynamo_py.backup.format import BackupError
from dynamo_py.backup.reading import FileFault

LISTED_TIMES_MAX = 20
"""Maximum number of times in an error message."""


class UnreadableBackup(NamedTuple):
    """A backup in a series whose manifest is lost or damaged."""

    started: datetime
    fault: FileFault


class _State(NamedTuple):
    time: datetime
    chain: Chain
    link: ChainLink


def state_at(
    backups: Sequence[Chain | UnreadableBackup],
    at: datetime,
    now: datetime,
    warn: Callable[[str], object],
) -> Chain:
    """Return the part of a chain that ends with the last cut at or before ``at``.

    A link that is not a cut is chosen only if ``at`` is exactly its time. Raises `BackupError` if
    there is no such state, or if ``at`` is in the future.

    ``backups`` must be ordered oldest first. The result has a fault if an unreadable backup or
    increment may hold a state that is closer to ``at``.
    """
    chains = [each for each in backups if isinstance(each, Chain)]
    states = [_State(_time_of(link), chain, link) for chain in chains for link in chain.links]
    states.sort(key=lambda each: each.time)
    # The cluster's clock may be ahead of this machine's clock.
    if at > max(now, states[-1].time):
        raise BackupError(f"{at.isoformat()} is in the future; {_available(states)}")
    earlier = [each for each in states if each.time <= at]
    usable = [each for each in earlier if each.link.manifest.cut or each.time == at]
    if not usable:
        raise BackupError(f"there is no cut at or before {at.isoformat()}; {_available(states)}")
    time, chain, link = usable[-1]
    if len({each.link.manifest.identity for each in usable}) > 1:
        raise BackupError(
            "these backups are of different clusters, buckets or prefixes: name one of them, such"
            f" as {chain.links[0].place}"
        )
    if earlier[-1].link is not link:
        skipped = earlier[-1].link.manifest.time
        warn(f"a later backup is skipped because it is not a cut; --at {skipped} selects it")
    faults = (_fault_before(at, each, chain) for each in backups[backups.index(chain) :])
    fault = next(filter(None, faults), None) if time < at else None
    for path in _unreadable_manifests(backups, chain):
        warn(
            f"{path} cannot be read, so any revocations and fencing tokens in that backup are"
            " ignored: review the users and rights after the restore"
        )
    return Chain(chain.links[: link.number + 1], fault)


def _unreadable_manifests(
    backups: Sequence[Chain | UnreadableBackup], chosen: Chain
) -> Iterator[str]:
    """Yield the paths of the unreadable states that may be newer than a state of ``chosen``."""
    position = backups.index(chosen)
    for number, each in enumerate(backups):
        if isinstance(each, UnreadableBackup):
            if number > position:
                yield each.fault.file
        # Earlier chains count too, because chains can overlap.
        elif each.fault and each.last.manifest.cluster_id == chosen.last.manifest.cluster_id:
            yield f"{each.links[0].place}/{each.fault.file}"


def links_in_order(chains: Sequence[Chain]) -> list[ChainLink]:
    """Return the states of one cluster in the order in which they saved the users.

    ``chains`` must be ordered oldest first. They can overlap, because a chain still gets increments
    while the next full backup is running.

    If that time is uncertain, a state is listed twice: at its earliest and at its latest possible
    time. Every state that may be newer than another thus follows the other's first occurrence.
    """
    if len(chains) == 1:  # A restore without --at must not depend on valid times.
        return list(chains[0].links)
    # A new period starts if the clock has gone backwards. Times are comparable only within one.
    periods = [[chains[0]]]
    for previous, chain in pairwise(chains):
        if _start_of(chain.links[0]) < _start_of(previous.links[0]):
            periods.append([])
        periods[-1].append(chain)
    return [
        state.link
        for period in periods
        for state in heapq.merge(*map(_reads_of_users, period), key=lambda each: each.time)
    ]


def comparable_links(chains: Sequence[Chain], chosen: Chain) -> list[ChainLink]:
    """Return the states of the other chains that `may_follow` can compare with ``chosen``.

    This excludes an older chain with a later start, because the clock has been set back since.
    """
    base = chosen.links[0]
    position = [each.links[0] for each in chains].index(base)
    older = [each for each in chains[:position] if _start_of(each.links[0]) <= _start_of(base)]
    return [link for each in (*older, *chains[position + 1 :]) for link in each.links]


def check_none_passed_over(strays: Sequence[ChainLink], chosen: ChainLink, at: datetime) -> None:
    """Raise `BackupError` if a renamed backup of the same data is closer to ``at``."""
    wanted = chosen.manifest.cluster_id, chosen.manifest.scope
    # Increments without a full backup among the strays belong to a damaged chain instead.
    bases = [base.place for base in strays if base.manifest.increment is None]
    for base, link in [(place, each) for place in bases for each in read_chain(place).links]:
        is_alike = (link.manifest.cluster_id, link.manifest.scope) == wanted and link.manifest.cut
        if is_alike and _time_of(chosen) < _time_of(link) <= at:
            raise BackupError(
                f"the renamed backup {base} has a later state for that time: restore from its"
                f" folder, or pass --at {_time_of(chosen).isoformat()} for the earlier state"
            )


def may_follow(link: ChainLink, chosen: ChainLink) -> bool:
    """Return whether ``link`` may be newer than ``chosen``, comparing times of the same clock.

    The time of a cut comes from the cluster. The other times come from the backup's machine.
    """
    if _start_of(link) > _parsed(chosen.manifest.ended, chosen):
        return True  # The cluster's clock may have been set back between the two cuts.
    if link.manifest.cut and chosen.manifest.cut:
        return _time_of(link) >= _time_of(chosen)
    return _parsed(link.manifest.ended, link) >= _start_of(chosen)


def _fault_before(
    at: datetime, backup: Chain | UnreadableBackup, chosen: Chain
) -> FileFault | None:
    """Return the fault of ``backup`` unless the unreadable state is known to be after ``at``."""
    if isinstance(backup, UnreadableBackup):
        return backup.fault if backup.started <= at else None
    fault, last = backup.fault, backup.last
    if not fault or _time_of(last) > at or last.manifest.identity != chosen.last.manifest.identity:
        return None
    return (
        fault if backup is chosen else fault._replace(file=f"{backup.links[0].place}/{fault.file}")
    )


def _time_of(link: ChainLink) -> datetime:
    return _parsed(link.manifest.time, link)


def _start_of(link: ChainLink) -> datetime:
    return _parsed(link.manifest.began, link)


def _reads_of_users(chain: Chain) -> Iterator[_State]:
    """Yield the bounds of the time at which each link read the users.

    A backup without a cut reads them when it resumes or stops waiting for a cut. It records neither
    of these times.
    """
    for link in chain.links:
        if link.manifest.cut:
            yield _State(_time_of(link), chain, link)
            continue
        latest = _time_of(link)
        yield _State(_start_of(link), chain, link)
        yield _State(latest + timedelta(seconds=1), chain, link)  # These times are rounded down.


def _parsed(text: str, link: ChainLink) -> datetime:
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        raise BackupError(f"the manifest in {link.place} has no valid time") from None
    return time if time.tzinfo else time.replace(tzinfo=UTC)


def _available(states: Sequence[_State]) -> str:
    manifests = [each.link.manifest for each in states]
    times = [each.cut or f"{each.time} (not a cut)" for each in manifests]
    if (more := len(times) - LISTED_TIMES_MAX) > 0:
        half = LISTED_TIMES_MAX // 2
        times[half:-half] = [f"{more} more that `backup --check` lists"]
    return f"the available times are {', '.join(times)}"
