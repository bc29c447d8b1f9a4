"""Runs a restore, a dry run or a verification, and asks for confirmation before replacing keys.

A *chain* is a full backup and its increments. Each of them is a *link*, and records one *state*
that can be restored. The *survey* is the comparison of the cluster with the chosen state before
anything is written.
"""

from __future__ import annotations

import sys
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress
from datetime import UTC, datetime
from functools import partial
from typing import NamedTuple

import click
from msgspec.structs import replace

from dyn_cli.backups import backup_report, restore_report
from dyn_cli.framework.bulk_options import WAIT_S, describe_faults, reporting_aborts
from dyn_cli.framework.command import usage_error
from dyn_cli.framework.connection import with_store_in_trio
from dyn_cli.framework.estimates import ProgressEstimate
from dyn_cli.framework.failures import AnswerIsNo, Refused
from dyn_cli.framework.options import Settings
from dyn_cli.framework.output import Answer, counted, note, table_text
from dyn_cli.framework.terminal import progress_line
from dynamo_py.backup.chains.chain import Chain, ChainLink
from dynamo_py.backup.chains.discovery import backups_in, read_backup
from dynamo_py.backup.chains.merging import MergedChain
from dynamo_py.backup.chains.times import later_links, state_at
from dynamo_py.backup.fencing import raise_tokens_after
from dynamo_py.backup.format import Manifest, Scope
from dynamo_py.backup.jobs import ResumableJob, digest_of, state_folder
from dynamo_py.backup.places import BackupPlace, place_of
from dynamo_py.backup.reading import settings_of
from dynamo_py.backup.restore.comparing import Comparison, KeyStatus
from dynamo_py.backup.restore.expected import ExpectedKeys, as_os_errors
from dynamo_py.backup.restore.restoring import UNREADABLE_FILE, Restoration, Wanted
from dynamo_py.backup.restore.selections import check_buckets, is_known_prefix
from dynamo_py.backup.restore.settings import Selection, SettingsReport, apply_settings
from dynamo_py.backup.restore.users import without_revoked
from dynamo_py.client.bucket import Store
from dynamo_py.client.routing.requests import TIMEOUT_S, Requests, ask_for
from dynamo_py.errors import DynamoError
from dynamo_py.runtime.observability.shell import quoted
from dynamo_py.wire.client.cluster import GetStatus
from dynamo_py.wire.levels import LEVEL_WITH_ORIGINAL_TIMES, is_release_known_to_lack

_STARTED = True
"""The only content of a restore's progress file."""
_PARTIAL = "the restore is unfinished, so the store may hold partial data"
_UNVERIFIED = "the restore is unfinished, because the written keys have not been verified"


class Flags(NamedTuple):
    """The boolean settings of the `restore` command."""

    merge: bool
    replace: bool
    skip_damaged: bool
    force: bool
    dry_run: bool
    verify: bool
    has_empty_prefix: bool
    """Whether a ``--prefix`` is empty, which may come from an unset shell variable."""


class _ChosenState(NamedTuple):
    chain: Chain
    manifest: Manifest
    """The chain's last manifest, with the highest bound on fencing tokens of any state."""
    later: list[ChainLink]
    """The states of the same cluster that may be later than the chosen one."""
    known: list[ChainLink]
    """All states of the same cluster. A bucket or prefix that occurs in any of them is not a typo,
    even if the chosen state has no such keys."""


def run_restore(
    settings: Settings,
    directory: str,
    scope: Scope,
    rename_to: str,
    at: datetime | None,
    flags: Flags,
) -> Answer:
    """Restore or compare the keys in ``scope``, and return the summary."""
    state = _chosen_state(place_of(directory), at)
    chain, manifest = state.chain, state.manifest
    # A fault means that an increment is unreadable, and that the chain ends just before it.
    if chain.fault and not flags.skip_damaged:
        raise Refused(
            f"nothing was restored: {describe_faults([chain.fault])}; --at {quoted(manifest.time)}"
            " selects the last state before it"
        )
    check_buckets(scope, chain.last, state.known)
    if at is not None or len(chain.links) > 1:
        note(f"using the state as of {manifest.time}, from {chain.last.place}")
    backup_report.note_limits(chain)
    if manifest.degraded:
        note(f"this backup is degraded: {backup_report.why_degraded(manifest)}")
    # Without --merge, --verify expects the result of --replace.
    replaces = flags.replace or (flags.verify and not flags.merge)
    wanted = Wanted(scope, replaces, rename_to)

    async def run(store: Store) -> Answer:
        requests = store.low_level.requests
        with as_os_errors(), closing(ExpectedKeys()) as keys, closing(MergedChain(chain)) as backup:
            return await _Run(settings, flags, requests, backup, state, wanted, keys).run()

    answer = with_store_in_trio(settings, run, timeout_s=None)
    assert isinstance(answer.document, dict)
    return answer._replace(document=answer.document | backup_report.cut_fields(manifest))


def _chosen_state(place: BackupPlace, at: datetime | None) -> _ChosenState:
    """Choose the state to restore: the newest one, or the last cut at or before ``at``.

    The other states are needed too, because a restore must neither issue their fencing tokens again
    nor bring back the access that they have revoked.
    """
    if at is None:
        backups = [read_backup(place)]
        chain = backups[0].chain
        if chain.fault:
            note(f"{chain.fault.file} cannot be read, so any revocations in it are unknown")
    else:
        backups = backups_in(place, note)
        chain = state_at(backups, at, datetime.now(UTC), note)
    manifest = chain.last.manifest
    later = later_links(backups, chain)
    links = [link for each in backups for link in each.links]
    known = [link for link in links if link.manifest.cluster_id == manifest.cluster_id]
    # A state's `token_bound` is an upper bound on the fencing tokens issued until it was taken.
    bounds = [bound for link in known if (bound := link.manifest.token_bound) is not None]
    if bounds and manifest.token_bound is None:
        note("this state does not record the fencing tokens, so another backup's bound is used")
    manifest = replace(manifest, token_bound=max(bounds, default=None))
    return _ChosenState(chain, manifest, later, known)


class _Run:
    """The steps of the `restore` command that need a connection to the cluster."""

    def __init__(
        self,
        settings: Settings,
        flags: Flags,
        requests: Requests,
        backup: MergedChain,
        state: _ChosenState,
        wanted: Wanted,
        expected: ExpectedKeys,
    ) -> None:
        self._is_json = settings.is_json
        self._flags = flags
        self._requests = requests
        self._link = backup.chain.last
        self._manifest = manifest = state.manifest
        self._later = state.later
        self._known = state.known
        self._wanted = wanted
        self._wait_s = settings.timeout_s or WAIT_S
        # `_step` replaces this function with one that updates the step's progress line.
        self._show: Callable[[str], None] = lambda text: None
        self._restoration = Restoration(
            requests,
            backup,
            wanted,
            expected,
            wait_s=self._wait_s,
            on_progress=_progress_reporter(lambda text: self._show(text)),
        )
        # These identify a restore: the target cluster, the backup, and the selected keys.
        arguments = (requests.cluster_id, manifest.cluster_id, manifest.began, wanted)
        self._progress_path = state_folder() / f"restoring-{digest_of(arguments)}.json"
        self._job = ResumableJob(self._progress_path, arguments, bool)
        """Records only that a restore was started and not completed, so that the user can repeat it
        without --merge although some of its keys already exist."""

    async def run(self) -> Answer:
        """Run the restore, dry run or verification, and return the summary."""
        restoration, flags = self._restoration, self._flags
        await self._read()
        await self._warn_of_older_nodes()
        if not flags.verify:
            await restoration.check_rights()
        compare = partial(restoration.survey, counts_all=flags.dry_run)
        survey = await self._step("comparing the cluster with the backup", compare)
        if flags.verify:
            settings = await self._apply_settings(is_dry_run=True)
            return restore_report.of_verification(restoration, survey, settings)
        # Each risk is a reason why the restore may change only some of a transaction's keys.
        if risks := await restoration.split_risks():
            note(
                f"this restore may leave half of a transaction, because {', and '.join(risks)}:"
                " to avoid that, restore all keys that your transactions share with --replace,"
                " from a cut"
            )
        answer = await self._restore(survey)
        assert isinstance(answer.document, dict)
        if risks:
            return answer._replace(document=answer.document | {"split_risks": risks})
        return answer

    async def _restore(self, survey: Comparison) -> Answer:
        """Run the steps of a restore or a dry run that follow the survey."""
        restoration, flags = self._restoration, self._flags
        needs_choice = self._needs_choice(survey)
        if flags.dry_run:
            settings = await self._apply_settings(is_dry_run=True)
            return restore_report.of_dry_run(restoration, survey, settings, needs_choice)
        self._confirm(survey, needs_choice)
        # Locks must not get fencing tokens that the backed-up cluster has already issued.
        warning = await raise_tokens_after(
            self._manifest, self._requests, self._requests.cluster_id, wait_s=self._wait_s
        )
        if warning:
            note(warning)
        # Record that a restore has started. This is optional, so errors are ignored.
        with suppress(OSError):
            self._progress_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._job.save(_STARTED)
        with reporting_aborts(lambda: _PARTIAL):
            settings = await self._write()
        with reporting_aborts(lambda: _UNVERIFIED):
            result = await self._step("verifying", restoration.verify)
        if not restoration.differences(result):
            self._job.finish()
        return restore_report.of_restore(restoration, result, settings)

    async def _write(self) -> SettingsReport:
        """Restore the settings, and then the keys."""
        restoration = self._restoration
        settings = await self._apply_settings(is_dry_run=False)
        # Print the changes now, because they would never be shown if the run were interrupted.
        for line in settings.changes:
            note(line)
        # A bucket's resolver determines which values a delete hides, so a new resolver makes the
        # survey outdated.
        if settings.has_changed_resolver:
            await self._step("comparing the cluster with the backup", restoration.survey_again)
        await self._step("restoring", restoration.write)
        return settings

    async def _warn_of_older_nodes(self) -> None:
        """Warn if any node is too old to keep the original write times of restored values."""
        with suppress(DynamoError):  # The request needs permission to read everything.
            status = await ask_for(self._requests, GetStatus(), timeout_s=TIMEOUT_S)
            if is_release_known_to_lack(status.release, LEVEL_WITH_ORIGINAL_TIMES):
                note(
                    "a node runs a release before 0.4: values that it restores count as newer than"
                    " any backup in a later --merge, and strong keys may get their bucket's ttl"
                )

    async def _step[T](self, text: str, step: Callable[[], Awaitable[T]]) -> T:
        with progress_line(text) as self._show:
            return await step()

    async def _read(self) -> None:
        """Check the backup's files and load its keys.

        Raises an error if files are damaged and --skip-damaged is not set. Also raises an error if
        no keys were loaded because a file could not be read, or if no state has a wanted prefix.
        """
        read = partial(self._restoration.read, skips_unreadable=self._flags.skip_damaged)
        rows = await self._step("checking the backup", read)
        faults = self._restoration.faults
        if faults and not self._flags.skip_damaged:
            raise Refused(
                f"nothing was restored: {describe_faults(faults)}; --skip-damaged uses all the rest"
            )
        if not rows and any(fault.what.startswith(UNREADABLE_FILE) for fault in faults):
            raise Refused(f"no key can be read; check your rights: {describe_faults(faults)}")
        if faults:
            note(f"missing in what is restored: {describe_faults(faults)}")
        else:
            for bucket in self._wanted.scope.buckets:
                if bucket not in self._restoration.saved_buckets:
                    note(f"this state has no keys of bucket {bucket}")
        # Link 0 is the full backup. `has_all_keys` is false if a file with records is damaged.
        is_increment = self._link.number > 0
        if is_increment and not self._restoration.has_all_keys:
            note("the keys of a damaged increment get an earlier state, even if they were deleted")
        self._check_prefixes(has_rows=bool(rows))

    def _check_prefixes(self, *, has_rows: bool) -> None:
        """Raise `AnswerIsNo` for a prefix that may be misspelled. --replace would empty it."""
        wanted = self._wanted.scope
        if has_rows and len(wanted.key_prefixes) == 1:
            return
        is_doubtful = not has_rows and bool(self._restoration.faults)
        for prefix in filter(None, wanted.key_prefixes):
            scope = self._manifest.scope.narrowed(Scope(wanted.buckets, prefix))
            if is_doubtful or not is_known_prefix(scope, self._link, self._known):
                raise AnswerIsNo(
                    f"this backup has no keys that begin with {prefix}: nothing was restored"
                )
            if not has_rows:
                note(f"this state has no keys that begin with {prefix}")

    async def _apply_settings(self, *, is_dry_run: bool) -> SettingsReport:
        """Restore the bucket properties, users and rights, unless their file is damaged."""
        restoration, manifest = self._restoration, self._manifest
        path = self._link.path_of(manifest.settings.name)
        if any(fault.file == path for fault in restoration.faults):
            return SettingsReport(changes=[], failures=[], notes=[], differences=[])
        is_everything = restoration.scope == Scope()  # No bucket or prefix is selected.
        selection = Selection(restoration.buckets, is_everything, restoration.replaces)
        saved = settings_of(self._link.place, manifest)
        if saved.access and selection.is_everything and not self._flags.verify:
            # Do not bring back the access that a later state shows as revoked.
            saved.access = without_revoked(saved.access, self._later, note)
        return await apply_settings(
            self._requests, saved, manifest, selection, is_dry_run=is_dry_run
        )

    def _needs_choice(self, survey: Comparison) -> bool:
        """Return whether the user must choose between --merge and --replace.

        This is the case if neither is set and some of the backup's keys already exist in the
        cluster, unless an interrupted restore wrote them and they have not changed since.
        """
        if self._flags.merge or self._flags.replace:
            return False
        if survey.counts[KeyStatus.NEWER] or survey.counts[KeyStatus.OLDER]:
            return True
        if not survey.same:
            return False
        # There are two signs of an interrupted restore. Either a restore wrote all the matching
        # keys while others are still missing, or the progress file of an earlier run exists.
        is_half_done = survey.same_by_restore == survey.same and survey.counts[KeyStatus.MISSING]
        was_interrupted = is_half_done or self._job.unchecked()
        return not was_interrupted

    def _confirm(self, survey: Comparison, needs_choice: bool) -> None:
        """Show how the restore would affect existing keys, and ask for confirmation if necessary.

        Raises an error if the user has yet to choose --merge or --replace, or does not confirm.
        """
        flags, counts = self._flags, survey.counts
        existing = survey.same + counts[KeyStatus.NEWER] + counts[KeyStatus.OLDER]
        meets_existing_keys = existing and (flags.merge or needs_choice)
        if (flags.replace or meets_existing_keys) and not self._is_json:
            click.echo(table_text(*restore_report.table_of(self._restoration, survey)), err=True)
        if needs_choice:
            raise Refused(
                f"{counted(existing, 'key')} of the backup exist there: nothing was restored; add"
                " --merge or --replace"
            )
        would_lose_data = flags.replace and (counts[KeyStatus.NEWER] or counts[KeyStatus.EXTRA])
        if would_lose_data and flags.has_empty_prefix:
            raise usage_error(
                "--prefix is empty, and --replace would replace or delete keys with any prefix:"
                " nothing was restored; omit --prefix if you mean that"
            )
        if would_lose_data and not flags.force:
            if not sys.stdin.isatty():
                raise usage_error(
                    "this replaces or deletes keys: add --force, since there is no terminal to ask"
                )
            click.confirm("Replace and delete these keys?", abort=True, err=True)


def _progress_reporter(show: Callable[[str], None]) -> Callable[[str, int], None]:
    """Return a function that shows the number of keys that a step of the restore has handled.

    Its first argument names the step by a word such as "checked". The step "deleted" shows no
    remaining time, because it handles the keys that are not in the backup.
    """
    estimate = ProgressEstimate()
    current_step = ""
    total = 0

    def report(step: str, keys: int) -> None:
        nonlocal estimate, current_step, total
        if step != current_step:
            estimate = ProgressEstimate()
            current_step = step
        if step == "checked":  # This step counts the backup's keys for the later steps.
            total = keys
        share = keys / total if total and step != "deleted" else 0.0
        show(f"{counted(keys, 'key')} {step}{estimate.suffix(share, keys)}")

    return report
