"""Builds the summary and exit status of a new or checked backup.

A *chain* is a full backup and its increments. Each of them is a *link*, and records one *state*
that can be restored. A state is a *cut* if it shows all keys at one time. It is *degraded* if it
may lack acknowledged writes, because too few replicas had caught up or the store was damaged.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING

from dyn_cli.framework.bulk_options import (
    DEGRADED,
    describe_faults,
    describe_lag,
    lag_fields,
    note_lag,
)
from dyn_cli.framework.command import for_this_store
from dyn_cli.framework.failures import ExitStatus
from dyn_cli.framework.output import Answer, TextTable, counted, note, typed

if TYPE_CHECKING:
    from dynamo_py.backup.chains.chain import Chain
    from dynamo_py.backup.chains.checking import CheckedChain
    from dynamo_py.backup.format import Manifest


def of_backup(manifest: Manifest, saved_buckets: Collection[str]) -> Answer:
    """Return the summary of a new backup.

    ``saved_buckets`` are the buckets that have keys in any state of the backup's chain. The exit
    status is 1 if a bucket or prefix that the user named has no keys in any of those states, or if
    the backup is degraded.
    """
    verb = "saved"
    _note_if_no_cut(manifest)
    note_lag(manifest.lag)
    if (increment := manifest.increment) is not None:
        # An increment normally saves only changed keys, so explain why this one saved more.
        if copied := len(_copied(manifest)):
            note(
                f"{copied} of {increment.partitions} partitions were copied whole, because"
                f" {increment.copy_reason}"
            )
        verb = f"and {counted(manifest.deleted, 'delete')} saved in an increment"
    answer = _answer(manifest, manifest.keys, verb, _run_fields(manifest))
    if manifest.degraded:
        return answer
    prefix = manifest.scope.prefix
    missing = [bucket for bucket in manifest.scope.buckets if bucket not in saved_buckets]
    # A bucket or prefix that matches nothing is probably a typo.
    if missing or (prefix and not saved_buckets):
        subject = f"bucket {missing[0]} has" if missing else "there are"
        with_prefix = f" that begin with {prefix}" if prefix else ""
        note(f"{subject} no keys{with_prefix}: is that its name?")
        return answer._replace(status=ExitStatus.ANSWER_IS_NO)
    return answer


def of_check(chain: Chain, checked: CheckedChain) -> Answer:
    """Return the summary of ``--check``, which lists the states of a chain."""
    note_limits(chain)
    manifests = [link.manifest for link in chain.links]
    states = [_run_fields(each) | cut_fields(each) for each in manifests]
    if checked.faults:
        text = f"this backup cannot be restored as a whole: {describe_faults(checked.faults)}"
        faults = [fault._asdict() for fault in checked.faults]
        answer = Answer({"faults": faults, "states": states}, (text,), ExitStatus.ANSWER_IS_NO)
    else:
        answer = _answer(manifests[-1], checked.keys, "can be restored", {"states": states})
    if len(manifests) == 1:
        return answer
    return answer._replace(text=(_table_of_states(manifests), "", *answer.text))


def _table_of_states(manifests: list[Manifest]) -> TextTable:
    """Return a table with one row for the full backup and one for each increment."""
    titles = ["backup", "time", "cut", "keys", "deletes"]
    has_regions = any(manifest.lag for manifest in manifests)
    if has_regions:
        titles.append("region")
    rows = []
    for number, manifest in enumerate(manifests):
        row = [
            f"increment {number}" if number else "full",
            manifest.time,
            "yes" if manifest.cut else "no",
            sum(manifest.keys.values()),
            manifest.deleted,
        ]
        if has_regions:
            row.append(_region_of(manifest))
        rows.append(row)
    return TextTable(titles, rows)


def note_limits(chain: Chain) -> None:
    """Warn if the last state of a chain is not a cut or lags, or an increment is unfinished."""
    _note_if_no_cut(chain.last.manifest)
    _note_if_behind(chain)
    if chain.has_unfinished:
        note("an unfinished increment is ignored: `backup --incremental` starts it again")


def _note_if_behind(chain: Chain) -> None:
    """Warn if the last state was read in a region that may have lacked other regions' writes.

    Also name the newest earlier state from another region, which may contain those writes.
    """
    lag = chain.last.manifest.lag
    note_lag(lag, can_repeat=False)
    if lag is None or not lag.gaps:
        return
    # An increment that is read in a different region than its predecessor copies all keys again.
    # Its state therefore lacks the keys that have not reached that region yet.
    for manifest in reversed([link.manifest for link in chain.links]):
        if manifest.lag and manifest.lag.region != lag.region:
            note(
                f"an earlier state from region {manifest.lag.region} may have such writes:"
                f" `restore --at {typed(manifest.time.encode())}` selects it"
            )
            return


def why_degraded(manifest: Manifest) -> str:
    """Return the explanation for a backup that may lack acknowledged writes."""
    if not manifest.damage:
        return for_this_store(DEGRADED)
    return (
        f"keys may be missing or outdated, because the store was damaged ({manifest.damage[0]}):"
        f" keep your earlier backups, and run {for_this_store('`dyn-cli scrub`')}"
    )


def cut_fields(manifest: Manifest) -> dict[str, object]:
    """Return the JSON fields that say which time a backup shows, and how exactly."""
    cut = {"time": manifest.time, "cut": bool(manifest.cut), "cut_problem": _cut_problem(manifest)}
    return cut | {"whole_transactions": manifest.whole_transactions} | lag_fields(manifest.lag)


def _region_of(manifest: Manifest) -> str:
    return f"{manifest.lag.region}, {describe_lag(manifest.lag)}" if manifest.lag else ""


def _cut_problem(manifest: Manifest) -> str | None:
    if manifest.cut:
        return None
    return manifest.cut_problem or "an earlier release took it"


def _note_if_no_cut(manifest: Manifest) -> None:
    if problem := _cut_problem(manifest):
        note(f"this backup is not a cut, so its keys may be from different moments: {problem}")


def _copied(manifest: Manifest) -> list[int]:
    """Return the partitions that an increment copied whole, instead of saving only changes."""
    copied = {} if manifest.increment is None else manifest.increment.copied
    return sorted({partition for each in copied.values() for partition in each})


def _run_fields(manifest: Manifest) -> dict[str, object]:
    """Return the JSON fields that describe what one run of `backup` has saved."""
    return {
        "incremental": manifest.increment is not None,
        "keys": sum(manifest.keys.values()),
        "deleted_keys": manifest.deleted,
        "copied_partitions": _copied(manifest),
        "bytes": sum(file.bytes for file in (manifest.settings, *manifest.records)),
    }


def _answer(
    manifest: Manifest, keys: dict[str, int], verb: str, more_fields: dict[str, object]
) -> Answer:
    """Return a summary with the number of keys in each bucket, and status 1 if it is degraded.

    ``verb`` follows the total, as in "12 keys saved". ``more_fields`` are added to the JSON.
    """
    total = sum(keys.values())
    if manifest.degraded:
        note(why_degraded(manifest))
    time = f"{manifest.cut} (a consistent cut)" if manifest.cut else f"{manifest.began} or later"
    if manifest.lag and manifest.lag.gaps:
        time += f" in region {manifest.lag.region}, which was {describe_lag(manifest.lag)}"
    document = {
        "buckets": keys,
        "keys": total,
        "began": manifest.began,
        "degraded": manifest.degraded,
        "damage": manifest.damage,
        **cut_fields(manifest),
        **more_fields,
    }
    text: list[str | TextTable] = []
    if keys:
        text.append(TextTable(("bucket", "keys"), list(keys.items())))
    text.append(f"{counted(total, 'key')} {verb}, as of {time}")
    return Answer(document, text, ExitStatus.ANSWER_IS_NO if manifest.degraded else ExitStatus.DONE)
