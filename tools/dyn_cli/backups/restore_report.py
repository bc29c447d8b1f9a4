"""Builds the summary and exit status of a restore from its comparisons of cluster and backup."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from dyn_cli.framework.command import for_this_store
from dyn_cli.framework.failures import ExitStatus
from dyn_cli.framework.output import Answer, TextTable, counted, note
from dynamo_py.backup.restore.comparing import Comparison, KeyStatus
from dynamo_py.backup.restore.restoring import Restoration
from dynamo_py.backup.restore.settings import SettingsReport
from dynamo_py.wire.keys import split_routing_key, text_or_bytes

_KINDS = {
    KeyStatus.MISSING: "missing in the cluster",
    KeyStatus.OLDER: "different, and not newer than the backup",
    KeyStatus.NEWER: "newer than the backup",
    KeyStatus.EXTRA: "not in the backup",
}
_UNCERTAIN = (
    "the comparison may have overlooked writes, because too few replicas had caught up: repeat it"
    " after `dyn-cli cluster wait --for hints,sync`"
)


def table_of(restoration: Restoration, survey: Comparison) -> TextTable:
    """Return a table that shows how many keys are in each state, and what --merge and --replace
    would do with them."""
    counts = survey.counts
    # If files of the backup are damaged, a key that seems to be extra may be in one of them, so
    # --replace deletes nothing.
    extra_if_replaced = "deleted" if restoration.has_all_keys else "stays"
    where = "" if restoration.has_counted_all_keys else " (counted in its buckets only)"
    rows = [
        ("deleted, or was never there", counts[KeyStatus.MISSING], "comes back", "comes back"),
        ("written later", counts[KeyStatus.NEWER], "stays", "as in the backup"),
        ("written earlier", counts[KeyStatus.OLDER], "as in the backup", "as in the backup"),
        ("the same", survey.same, "stays", "stays"),
        (f"not in the backup{where}", counts[KeyStatus.EXTRA], "stays", extra_if_replaced),
    ]
    return TextTable(("the key is now", "keys", "--merge", "--replace"), rows)


def of_restore(restoration: Restoration, result: Comparison, settings: SettingsReport) -> Answer:
    """Return the summary of a restore, based on the final comparison of cluster and backup."""
    differences = restoration.differences(result)
    document = _counts(result, restoration.restored) | {"deleted": restoration.deleted}
    document["same"] -= restoration.restored  # The final comparison counts these as the same.
    more = _listed(document, ("same", "newer", "expired", "deleted"))
    failures = [f"{_name(key)} was rejected: {why}" for key, why in restoration.failures.items()]
    problems = [*settings.failures, *failures, *_described(differences, result)]
    if differences and not failures:
        problems.append("other programs may have written meanwhile: stop them, and restore again")
    text = f"{counted(restoration.restored, 'key')} restored{more}"
    if differences:
        text += f"; {counted(sum(differences.values()), 'key')} not as in the backup"
    return _answer(restoration, result, settings, document, [text], problems)


def of_verification(
    restoration: Restoration, result: Comparison, settings: SettingsReport
) -> Answer:
    """Return the summary of ``--verify``."""
    differences = restoration.differences(result)
    problems = list(_described(differences, result))
    # --merge may keep existing settings, so only --replace requires them to equal the backup's.
    if restoration.replaces:
        problems += settings.differences
    if restoration.faults:
        problems.append("the damaged files of the backup could not be compared")
    document = _counts(result, restored=0)
    text = f"{counted(result.same, 'key')} as in the backup{_listed(document, ['expired'])}"
    if differences:
        text += f"; {counted(sum(differences.values()), 'key')} not as in the backup"
    elif not problems:
        text += _listed(document, ["newer"])
    return _answer(restoration, result, settings._replace(changes=[]), document, [text], problems)


def of_dry_run(
    restoration: Restoration, survey: Comparison, settings: SettingsReport, needs_choice: bool
) -> Answer:
    """Return the summary of ``--dry-run``."""
    differences = restoration.differences(survey)
    # A restore deletes the extra keys, and writes all other keys that differ.
    deleted = differences.get(KeyStatus.EXTRA, 0)
    restored = sum(differences.values()) - deleted
    document = _counts(survey, restored) | {"deleted": deleted}
    verdict = f"{counted(restored, 'key')} would be restored, and {deleted} deleted"
    verdict += _listed(document, ["expired"])
    if needs_choice:
        verdict = "keys of the backup exist, so the restore needs --merge or --replace"
    lines = [*_described(differences, survey), *(f"planned: {each}" for each in settings.changes)]
    lines += settings.failures
    text: list[str | TextTable] = [table_of(restoration, survey), *lines]
    text.append(f"{verdict}; nothing was changed")
    # A dry run succeeds whatever it finds.
    answer = _answer(restoration, survey, settings, document, text, problems=[])
    return answer._replace(status=ExitStatus.DONE)


def _counts(comparison: Comparison, restored: int) -> dict[str, int]:
    counts = comparison.counts
    return {
        "restored": restored,
        "same": comparison.same,
        "newer": counts[KeyStatus.NEWER],
        "expired": counts[KeyStatus.EXPIRED],
        "missing": counts[KeyStatus.MISSING],
        "older": counts[KeyStatus.OLDER],
        "extra": counts[KeyStatus.EXTRA],
    }


def _answer(
    restoration: Restoration,
    comparison: Comparison,
    settings: SettingsReport,
    counts: Mapping[str, int],
    text: Iterable[str | TextTable],
    problems: list[str],
) -> Answer:
    """Print the notes and ``problems`` to stderr, and return the summary with its exit status.

    ``counts`` are the numbers of keys for the JSON document. A comparison is *degraded* if too few
    replicas had caught up, so that it may have overlooked writes.
    """
    notes = list(settings.notes)
    deletes_extra_keys = restoration.is_exact
    if deletes_extra_keys and not restoration.has_seen_all_buckets:
        notes.append("only the backup's buckets were compared, because you may not read the others")
    # A restore expires the cursors of change feeds, except in buckets where the user may not.
    if buckets := ", ".join(restoration.unexpired_buckets):
        notes.append(
            f"change feeds of {buckets} keep their cursors and see this restore as ordinary writes,"
            " because you may write only some of the keys"
        )
    if comparison.is_degraded:
        notes.append(for_this_store(_UNCERTAIN))
    for line in (*notes, *problems):
        note(line)
    status = ExitStatus.DONE
    if problems:
        status = ExitStatus.ANSWER_IS_NO
    elif comparison.is_degraded and restoration.replaces:
        # After --replace, the cluster must equal the backup. An overlooked write would violate
        # that, so success cannot be confirmed.
        status = ExitStatus.NO_QUORUM_OR_TIMED_OUT
    lines = {"settings": settings.changes, "notes": notes, "problems": problems}
    faults = [fault._asdict() for fault in restoration.faults]
    document = {**counts, **lines, "faults": faults, "degraded": comparison.is_degraded}
    return Answer(document, text, status)


def _listed(counts: Mapping[str, int], names: Iterable[str]) -> str:
    """Format the named counts that are not 0 as a suffix, such as ``, 3 newer here, 1 expired``."""
    texts = {"same": "as in the backup", "newer": "newer here"}
    return "".join(f", {counts[name]} {texts.get(name, name)}" for name in names if counts[name])


def _described(differences: Mapping[KeyStatus, int], comparison: Comparison) -> Iterator[str]:
    """Yield a line for each kind of difference, with its number of keys and some examples."""
    for status, count in differences.items():
        examples = [_name(key) for key in comparison.examples[status]]
        rest = ", …" if count > len(examples) else ""
        yield f"{counted(count, 'key')} {_KINDS[status]}: {', '.join(examples)}{rest}"


def _name(routing_key: bytes) -> str:
    bucket, key = split_routing_key(routing_key)
    return f"{text_or_bytes(key)!r} in {bucket}"
