"""The command ``PYTHONPATH=tests/helpers python -m fuzzers.damage``."""

from __future__ import annotations

import gc
import logging
import traceback
from collections import Counter
from pathlib import Path
from tempfile import TemporaryDirectory

import click

from dynamo_py.testing.processes import GC_ALLOCATIONS
from fuzzers.damage.cluster import ClusterTrials
from fuzzers.damage.single import SingleTrials
from studies.objectives import Objective, directory_option, print_objectives, print_progress

LIMITS = {
    SingleTrials: {
        "missed": "wrong or failed reads, although the scrub found nothing",
        "silent": "silently wrong reads after the scrub at the start",
        "backup": "incomplete or old backups that exited with 0",
        "lost": "intact, listed keys that salvage lost",
        "unfound": "intact keys that salvage --unlisted lost",
        "unreported": "incomplete salvages that exited with 0",
        "bug": "unexpected errors of a single node",
    },
    ClusterTrials: {
        "unhealed": "damages to one node of three that did not heal",
        "misread": "wrong reads in the cluster",
        "bug": "failed requests or unexpected errors in the cluster",
    },
}
COUNTS = {
    "harmful": "damages that affected a read",
    "saved": "backups that exited with 0",
    "stale": "lost page writes that made a read silently wrong before any scrub",
    "unnoticed": "other damages that did so",
    "unlisted": "keys that salvage lost together with their page's list of rows",
    "revived": "outdated records that salvage --unlisted brought back",
    "replaced": "stores that were replaced",
}


class _UnexpectedErrors(logging.Handler):
    """Counts the bugs that a node has survived, and discards all other log lines."""

    count = 0

    def emit(self, record: logging.LogRecord) -> None:
        if record.getMessage().startswith("unexpected error"):
            self.count += 1
            print_progress(self.format(record))


@click.command()
@click.option(
    "--trials",
    type=click.IntRange(0),
    default=500,
    show_default=True,
    help="Damages to a single node.",
)
@click.option(
    "--cluster-trials",
    type=click.IntRange(0),
    default=200,
    show_default=True,
    help="Damages to one node of three.",
)
@click.option(
    "--from", "first", type=click.IntRange(1), default=1, show_default=True, help="The first seed."
)
@directory_option
def main(trials: int, cluster_trials: int, first: int, directory: Path | None) -> None:
    """Damage the files of nodes at random, and check that the damage is reported or healed."""
    logging.getLogger().addHandler(errors := _UnexpectedErrors())
    objectives = []
    # Spend less time on garbage collection: skip the existing objects, and collect less often.
    gc.freeze()
    gc.set_threshold(GC_ALLOCATIONS)
    for kind, count in ((SingleTrials, trials), (ClusterTrials, cluster_trials)):
        if count:
            with TemporaryDirectory(dir=directory) as parent:
                totals = _run(kind(Path(parent)), range(first, first + count), parent, errors)
            # `COUNTS` are only reported, whereas each finding in `LIMITS` must be 0.
            for name in sorted(totals.keys() & COUNTS):
                print_progress(f"{COUNTS[name]}: {totals[name]}")
            objectives += [Objective(text, totals[name], 0) for name, text in LIMITS[kind].items()]
    raise SystemExit(print_objectives(objectives))


def _run(
    trials: SingleTrials | ClusterTrials, seeds: range, parent: str, errors: _UnexpectedErrors
) -> Counter[str]:
    """Run one trial for each seed, print its findings, and return their totals by name.

    An exception of a trial, or an unexpected error in a node's log, counts as the finding "bug".
    """
    totals: Counter[str] = Counter()
    for seed in seeds:
        errors.count = 0
        with TemporaryDirectory(dir=parent) as folder:
            try:
                what, found = trials.run(seed, Path(folder))
            except Exception:
                what, found = traceback.format_exc(), Counter(bug=1)
        found += Counter(bug=errors.count)
        totals += found
        print_progress(f"{seed}: {what}: {', '.join(found) or 'no findings'}")
    return totals


if __name__ == "__main__":
    main()
