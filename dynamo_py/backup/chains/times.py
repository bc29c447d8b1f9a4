"""Orders the states of backups, and chooses one for ``restore --at``. This module does no I/O.

There are three kinds of evidence for the order, and each can be wrong. The time of a cut comes from
the cluster's clock, and a backup's start and end come from the clock of its machine. Serial numbers
survive a wrong clock, but restart in an empty folder. If the evidence conflicts, each of two states
counts as later than the other, so that a restore never undoes a revocation.

A *state* is the content of a chain up to one of its links. A *cut* is a state that was read at a
single moment. A *revocation* is the removal of a user or a right. The *detached* links of a backup
are the increments that follow a lost or damaged manifest.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

from dynamo_py.backup.chains.chain import Chain, ChainLink
from dynamo_py.backup.chains.discovery import FoundBackup
from dynamo_py.backup.format import BackupError
from dynamo_py.runtime.observability.shell import quoted

LISTED_TIMES_MAX = 20
"""Maximum number of times in an error message."""


class _State(NamedTuple):
    time: datetime
    backup: FoundBackup
    link: ChainLink


def state_at(
    backups: Sequence[FoundBackup],
    at: datetime,
    now: datetime,
    warn: Callable[[str], object],
) -> Chain:
    """Return the part of a chain that ends with the last cut at or before ``at``.

    A link that is not a cut is chosen only if ``at`` is exactly its time. Raises `BackupError` if
    there is no such state, or if ``at`` is in the future.

    If several of ``backups`` have that state, the last is used. The result has a fault if an
    unreadable backup or increment may hold a state that is closer to ``at``.
    """
    states = [_State(_time_of(link), each, link) for each in backups for link in each.chain.links]
    states.sort(key=lambda each: each.time)
    # The cluster's clock may be ahead of this machine's clock.
    if at > max(now, states[-1].time):
        raise BackupError(f"{at.isoformat()} is in the future; {_available(states)}")
    earlier = [each for each in states if each.time <= at]
    usable = [each for each in earlier if each.link.manifest.cut or each.time == at]
    if not usable:
        raise BackupError(f"there is no cut at or before {at.isoformat()}; {_available(states)}")
    chosen = usable[-1]
    time, backup, link = chosen
    # All candidates must be of one cluster and scope. That includes the increments of a backup
    # whose manifest is lost, because it may be the one that the operator means.
    remains = [link for each in backups if not each.chain.links for link in each.detached]
    candidates = [state.link for state in usable] + remains
    if len({candidate.manifest.identity for candidate in candidates}) > 1:
        raise BackupError(
            "these backups are of different clusters, buckets or prefixes: name one of them, such"
            f" as {backup.place}"
        )
    if earlier[-1].link is not link:
        option = f"--at {quoted(earlier[-1].link.manifest.time)}"
        warn(f"a later backup is skipped because it is not a cut; {option} selects it")
    # The fault of a damaged backup that may hold a state closer to `at`, if there is one.
    hiding = None
    for each in backups:
        if (fault := each.chain.fault) and _may_hide_revocations(each, chosen):
            located = fault._replace(file=f"{each.place}/{fault.file}")
            warn(
                f"{located.file} cannot be read, so any revocations and fencing tokens in that"
                " backup are ignored: review the users and rights after the restore"
            )
            if time < at and _may_hide_state(each, chosen, at):
                hiding = fault if each is backup else located
    return Chain(backup.chain.links[: link.number + 1], hiding)


def _may_hide_revocations(damaged: FoundBackup, chosen: _State) -> bool:
    """Return whether an unusable state of ``damaged`` may have revoked access in ``chosen``."""
    if damaged.links:  # Earlier chains count too, because chains can overlap.
        return damaged.links[0].manifest.cluster_id == chosen.link.manifest.cluster_id
    return _may_be_newer(damaged, chosen.backup)


def _may_hide_state(damaged: FoundBackup, chosen: _State, at: datetime) -> bool:
    """Return whether an unusable state of ``damaged`` may lie between ``chosen`` and ``at``."""
    if damaged.links and damaged.links[0].manifest.identity != chosen.link.manifest.identity:
        return False
    # A detached increment cannot be restored, but its manifest still shows its time.
    if any(chosen.time < _time_of(link) <= at for link in damaged.detached):
        return True
    # A lower bound on the time of the unusable states, or None if there is none.
    earliest = _time_of(damaged.chain.last) if damaged.chain.links else damaged.named_time
    starts = map(_start_of, damaged.detached)
    if earliest and not damaged.chain.links and any(start < earliest for start in starts):
        earliest = None  # The increments contradict the folder's name.
    return (earliest is None or earliest <= at) and _may_be_newer(damaged, chosen.backup)


def _may_be_newer(backup: FoundBackup, chosen: FoundBackup) -> bool:
    """Return whether ``backup`` may have started with or after ``chosen``."""
    if _has_higher_serial(backup, chosen):
        return True
    # Start times have whole seconds, so the serial numbers break ties.
    wins_tie = not _has_higher_serial(chosen, backup)
    if backup.chain.links:
        own, other = backup.links[0], chosen.links[0]
        return is_dated_before(other, own) or (wins_tie and not is_dated_before(own, other))
    # The full backup's manifest is lost. Only the folder's name and the increments show its age.
    time = backup.named_time
    start = chosen.named_time or _start_of(chosen.links[0])
    are_older = [is_dated_before(link, chosen.links[0]) for link in backup.detached]
    if are_older and not any(are_older):
        return True  # Only the folder's name says that it is older, and the name may be wrong.
    if time is not None:
        return time > start or (wins_tie and time == start)
    # The name has no time, so the backup is older only if it has increments, and all are older.
    return not (are_older and all(are_older))


def later_links(backups: Sequence[FoundBackup], chosen: Chain) -> list[ChainLink]:
    """Return the states of the same cluster that may have saved the users after ``chosen``."""
    state = chosen.last
    # `own` is the backup that contains the chosen state.
    own = next(each for each in backups if each.place is chosen.links[0].place)
    others = [
        each
        for each in backups
        if each is not own
        and each.links
        and each.links[0].manifest.cluster_id == state.manifest.cluster_id
    ]
    # If the clock has been set back, the times of the following backups prove nothing.
    is_set_back = any(_contradicts_serial(each, own) for each in others)
    later = own.links[state.number + 1 :]
    for each in others:
        # After the clock was set back, a higher serial number alone makes a backup later.
        if is_set_back and _has_higher_serial(each, own):
            later += each.links
        # `each` claims a later start than `own`, but has a lower serial number and earlier cuts.
        elif _contradicts_serial(own, each) and all(
            link.manifest.cut and state.manifest.cut and is_dated_before(link, state)
            for link in each.links
        ):
            continue  # It is older, and the clock of its machine was ahead.
        else:
            later += [link for link in each.links if _may_follow(link, state)]
    earlier = {link.digest for link in chosen.links}
    return [link for link in later if link.digest not in earlier]


def _has_higher_serial(one: FoundBackup, other: FoundBackup) -> bool:
    return one.serial is not None and other.serial is not None and one.serial > other.serial


def _contradicts_serial(one: FoundBackup, other: FoundBackup) -> bool:
    """Return whether ``one`` has the higher serial number, but the earlier start."""
    if not (one.chain.links and other.chain.links and _has_higher_serial(one, other)):
        return False
    return _start_of(one.links[0]) < _start_of(other.links[0])


def is_dated_before(one: ChainLink, other: ChainLink) -> bool:
    """Compare the times of two cuts, or otherwise the starts. Raises `BackupError` if invalid."""
    time_of = _time_of if one.manifest.cut and other.manifest.cut else _start_of
    return time_of(one) < time_of(other)


def _may_follow(link: ChainLink, chosen: ChainLink) -> bool:
    """Return whether ``link`` may be newer than ``chosen``, comparing times of the same clock."""
    if _start_of(link) > _parsed(chosen.manifest.ended, chosen):
        return True  # The cluster's clock may have been set back between the two cuts.
    if link.manifest.cut and chosen.manifest.cut:
        return _time_of(link) >= _time_of(chosen)
    # A backup without a cut may have read the users at any time between its start and its end.
    return _parsed(link.manifest.ended, link) >= _start_of(chosen)


def _time_of(link: ChainLink) -> datetime:
    return _parsed(link.manifest.time, link)


def _start_of(link: ChainLink) -> datetime:
    return _parsed(link.manifest.began, link)


def _parsed(text: str, link: ChainLink) -> datetime:
    try:
        time = datetime.fromisoformat(text)
    except ValueError:
        raise BackupError(f"the manifest in {link.place} has no valid time") from None
    return time if time.tzinfo else time.replace(tzinfo=UTC)


def _available(states: Sequence[_State]) -> str:
    """List the times of ``states`` for an error message, omitting the middle of a long list."""
    manifests = [each.link.manifest for each in states]
    times = []
    for manifest in manifests:
        text = manifest.cut or f"{manifest.time} (not a cut)"
        if manifest.lag and manifest.lag.gaps:
            text += f" (region {manifest.lag.region} was not up to date)"
        times.append(text)
    if (more := len(times) - LISTED_TIMES_MAX) > 0:
        half = LISTED_TIMES_MAX // 2
        times[half:-half] = [f"{more} more that `backup --check` lists"]
    return f"the available times are {', '.join(times)}"
