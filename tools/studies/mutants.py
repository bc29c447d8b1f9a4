"""`make sim-mutants`: plants bugs in a copy of the store, and checks that the simulator finds them.

Each bug (mutant) is a TOML file in `tests/simulation/mutants`, with these fields:

    why          a description of the bug and why it matters
    faults       the simulated faults that expose the bug; "bounded" by default
    workloads    the clients' workloads; a mix of all workloads by default
    topology     "regions", "replicas" or "machines" if the bug needs them; "fixed" by default
    is_rare      true if few seeds expose the bug, so that the test suite does not search for it
    test         a deterministic test that exposes the bug, if random seeds rarely do
    assertion    a part of the message of the assertion that the bug must trip in that test;
                 the test suite checks this (`tests/helpers/planted_bugs.py`)
    [[change]]   replaces the text ``before``, which must occur once in ``file``, with ``after``
    [[given]]    a harmless change that creates the conditions for the bug to appear;
                 the code without the bug must still pass with this change

For each bug, `python -m dynamo_py.testing many` runs on a modified copy of the packages. The code
without the bug (the control) then runs under the same conditions. If that run failed, every bug
would appear to be found, and the result would prove nothing.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from textwrap import shorten

import click
import msgspec
from msgspec.structs import replace

ROOT = Path(__file__).resolve().parents[2]
MUTANTS = ROOT / "tests" / "simulation" / "mutants"
PACKAGES = ("dynamo_py", "ring", "gossip")
"""The packages that a simulation imports."""
FAULTS = "bounded"
WORKLOADS = "standard"
TOPOLOGY = "fixed"

INTERRUPTED = 130
RUN_WALL_S_MAX = 120
"""Time after which a run is killed, because a bug can cause an infinite loop."""
SHOWN_MAX = 100
"""Maximum number of characters of a violation to show in the table."""


# --- bugs -------------------------------------------------------------------------------------


class DoesNotApply(Exception):
    """Raised if a mutant no longer matches the source code, or if its file is invalid."""


class Edit(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A replacement of one piece of text in a source file."""

    file: str
    before: str
    after: str


class Mutant(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A planted bug. With an empty ``change``, it is the correct code under the same conditions."""

    why: str
    change: tuple[Edit, ...]
    faults: str = FAULTS
    workloads: str = WORKLOADS
    topology: str = TOPOLOGY
    is_rare: bool = False
    test: str = ""
    assertion: str = ""
    given: tuple[Edit, ...] = ()
    name: str = ""
    """The name of the mutant's file, without the extension."""

    def sources(self, root: Path) -> dict[str, str]:
        """Return the modified source of each affected file under ``root``, by path.

        The ``given`` edits are applied first, and then the ``change`` edits, each in order. Raises
        `DoesNotApply` if an edit does not match exactly once.
        """
        changed: dict[str, str] = {}
        for change in self.given + self.change:
            source = changed.get(change.file) or self._read(root / change.file)
            count = source.count(change.before)
            if count != 1:
                raise DoesNotApply(
                    f"{self.name}: the text is in {change.file} {count} times, not once:\n"
                    f"{change.before.rstrip()}"
                )
            changed[change.file] = source.replace(change.before, change.after)
        return changed

    def _read(self, file: Path) -> str:
        try:
            return file.read_text(encoding="utf-8")
        except OSError as error:
            raise DoesNotApply(f"{self.name}: {file}: {error.strerror}") from None

    def plant(self, root: Path) -> None:
        """Apply the edits to the files under ``root``.

        Raises `DoesNotApply`, without changing any file, if an edit does not match or produces
        invalid Python.
        """
        changed = self.sources(root)
        for file, source in changed.items():
            try:
                compile(source, file, "exec")
            except SyntaxError as error:
                raise DoesNotApply(f"{self.name}: {file}:{error.lineno}: {error.msg}") from None
        for file, source in changed.items():
            (root / file).write_text(source, encoding="utf-8")


def load(file: Path) -> Mutant:
    """Read a mutant from a file. Raises `DoesNotApply` if the file is invalid."""
    try:
        found = tomllib.loads(file.read_text(encoding="utf-8"))
        return msgspec.convert({**found, "name": file.stem}, Mutant)
    except (msgspec.ValidationError, tomllib.TOMLDecodeError) as error:
        raise DoesNotApply(f"{file.name}: {error}") from None


def load_all(folder: Path = MUTANTS) -> list[Mutant]:
    """Return all mutants, sorted by name."""
    return [load(file) for file in sorted(folder.glob("*.toml"))]


def unchanged(mutant: Mutant) -> Mutant:
    """Return a mutant's control: the same faults, workloads and ``given`` edits, but no bug."""
    conditions = "" if mutant.workloads == WORKLOADS else f", {mutant.workloads}"
    conditions += "" if mutant.topology == TOPOLOGY else f", {mutant.topology}"
    # "Otherwise set" marks a control that includes the harmless ``given`` edits.
    conditions += ", otherwise set" if mutant.given else ""
    name = f"(unchanged: {'its test' if mutant.test else mutant.faults}{conditions})"
    return replace(mutant, name=name, why="to compare with", assertion="", is_rare=False, change=())


# --- running the simulator on a copy ----------------------------------------------------------


@contextmanager
def copy_of(root: Path) -> Iterator[Path]:
    """Yield a temporary folder that contains a copy of `PACKAGES`, with their bytecode."""
    with tempfile.TemporaryDirectory(prefix="mutant-") as directory:
        folder = Path(directory).resolve()
        for package in PACKAGES:
            shutil.copytree(root / package, folder / package)
        yield folder


def environment_of(folder: Path) -> dict[str, str]:
    """Return environment variables that make Python import the packages from ``folder``."""
    return {**os.environ, "PYTHONPATH": str(folder), "PYTHONSAFEPATH": "1"}


RunMany = Callable[[Sequence[str], Path], bytes]
"""Runs ``python -m`` with the given arguments and a folder's packages, and returns its output."""


def run_many(arguments: Sequence[str], folder: Path) -> bytes:
    """Implement `RunMany` with a subprocess. Raises `DoesNotApply` if it prints no result."""
    done = subprocess.run(
        [sys.executable, "-m", *arguments],
        cwd=folder,
        env=environment_of(folder),
        capture_output=True,
        check=False,
    )
    if done.returncode == INTERRUPTED:
        raise KeyboardInterrupt
    # The status 1 is a regular result: a seed or a test has failed.
    if done.returncode not in (0, 1) or not done.stdout:
        lines = done.stderr.decode(errors="replace").strip().splitlines()
        raise DoesNotApply(lines[-1] if lines else "the program printed nothing")
    return done.stdout


# --- searching --------------------------------------------------------------------------------


class _Failing(msgspec.Struct, frozen=True):
    seed: int
    verdict: str
    violations: list[str]


class _Result(msgspec.Struct, frozen=True):
    """The fields that this module needs from the output of ``many --json``."""

    seeds: int
    failing: list[_Failing]


class MutantFinding(msgspec.Struct, frozen=True):
    """The result of running the seeds on one mutant, or on the unchanged code."""

    name: str
    is_planted: bool
    """False for the unchanged code."""
    seeds: int = 0
    found: int = 0
    """The number of seeds that failed."""
    seed: int | None = None
    """The lowest seed that failed. ``violation`` is the first violation with this seed."""
    violation: str = ""
    trouble: str = ""
    """The reason why the search produced no result, or an empty string."""

    @property
    def is_as_wanted(self) -> bool:
        """Whether the result is as expected: a bug was found, or the unchanged code passed."""
        return not self.trouble and (self.found > 0) is self.is_planted


def look_for(
    mutant: Mutant, options: Sequence[str], run_many: RunMany, *, root: Path
) -> MutantFinding:
    """Plant ``mutant`` in a copy of the packages in ``root``, and run seeds with ``options``.

    If the mutant names a test, run only that test instead.
    """
    finding = MutantFinding(mutant.name, is_planted=bool(mutant.change))
    arguments = ["dynamo_py.testing", "many", "--json", *options, "--faults", mutant.faults]
    arguments += ["--workloads", mutant.workloads]
    if mutant.topology != TOPOLOGY or mutant.faults in (FAULTS, "unbounded"):
        # With the fault presets "bounded" and "unbounded", even the default topology must be
        # named, because the simulator would otherwise draw one for each seed.
        arguments += ["--topology", mutant.topology]
    with copy_of(root) as folder:
        try:
            mutant.plant(folder)
            if mutant.test:
                return _try_test(mutant, run_many, folder)
            result = msgspec.json.decode(run_many(arguments, folder), type=_Result)
        except (DoesNotApply, msgspec.MsgspecError) as error:
            return replace(finding, trouble=str(error))
    finding = replace(finding, seeds=result.seeds)
    if not result.failing:
        return finding
    # A process that died without a result does not count as finding the bug.
    died = next((each for each in result.failing if each.verdict == "died"), None)
    if died is not None:
        return replace(finding, trouble=f"seed {died.seed}: {died.violations[0]}")
    first = min(result.failing, key=lambda each: each.seed)
    return replace(
        finding, found=len(result.failing), seed=first.seed, violation=first.violations[0]
    )


def _try_test(mutant: Mutant, run_many: RunMany, folder: Path) -> MutantFinding:
    """Run the test of ``mutant`` on the packages of ``folder``.

    The test counts as one seed, and the name of the first failed test as the violation.
    """
    settings = ("-q", "--tb=no", "-pno:cacheprovider", "-c", str(ROOT / "pyproject.toml"))
    printed = run_many(["pytest", *settings, str(ROOT / mutant.test)], folder).decode()
    failed = [line for line in printed.splitlines() if line.startswith("FAILED")]
    shown_by = failed[0].rpartition("::")[2] if failed else ""
    return MutantFinding(
        mutant.name, is_planted=bool(mutant.change), seeds=1, found=len(failed), violation=shown_by
    )


# --- the program ------------------------------------------------------------------------------


@click.command()
@click.option("--count", type=click.IntRange(min=1), default=40, show_default=True)
@click.option("--from", "first", type=int, default=1, show_default=True)
@click.option("--duration", default=30.0, show_default=True, help="Simulated seconds per run.")
@click.option(
    "--faults", help=f"Faults to use for all bugs.  [default: each bug's own, or {FAULTS}]"
)
@click.option("--processes", type=click.IntRange(min=1), default=2, show_default=True)
@click.option("--only", multiple=True, metavar="NAME", help="Search for these bugs only.")
@click.option("--stop-at-first", is_flag=True, help="Stop at the first seed that finds a bug.")
def main(
    count: int,
    first: int,
    duration: float,
    faults: str | None,
    processes: int,
    only: tuple[str, ...],
    stop_at_first: bool,
) -> None:
    """Plant bugs, and report how many simulator seeds find each bug."""
    every = load_all()
    if unknown := {*only} - {mutant.name for mutant in every}:
        raise click.UsageError(f"there is no mutant {min(unknown)!r}")
    mutants = [mutant for mutant in every if not only or mutant.name in only]
    if faults is not None:
        mutants = [replace(mutant, faults=faults) for mutant in mutants]
    options = ["--from", f"{first}", "--duration", f"{duration:g}"]
    options += ["--processes", f"{processes}", "--run-limit", str(RUN_WALL_S_MAX)]
    options += ["--stop-at-first"] if stop_at_first else []
    findings: list[MutantFinding] = []

    def search(mutant: Mutant, seeds: int) -> MutantFinding:
        findings.append(look_for(mutant, ["--count", f"{seeds}", *options], run_many, root=ROOT))
        click.echo(line_of(findings[-1]))
        return findings[-1]

    # Many bugs share a control. It needs only the seeds that they have run.
    controls: dict[Mutant, int] = {}
    for mutant in mutants:
        control = unchanged(mutant)
        controls[control] = max(controls.get(control, 1), search(mutant, count).seeds)
    for control, seeds in controls.items():
        search(control, seeds)
    click.echo(verdict_of(findings))
    sys.exit(not all(finding.is_as_wanted for finding in findings))


def line_of(finding: MutantFinding) -> str:
    """Format a table row: the name, the share of failing seeds, the first one and its violation."""
    share = "-" if finding.trouble else f"{finding.found} of {finding.seeds}"
    what = shorten(finding.trouble or finding.violation, SHOWN_MAX, placeholder="…")
    return f"{finding.name:<40}  {share:>9}  {finding.seed or '-':>6}  {what}".rstrip()


def verdict_of(findings: Sequence[MutantFinding]) -> str:
    """Return the summary line that says how many bugs were found."""
    planted = [finding for finding in findings if finding.is_planted]
    missed = [finding.name for finding in planted if not finding.is_as_wanted]
    verdict = f"{len(planted) - len(missed)} of {len(planted)} found"
    if missed:
        verdict += f"; not found: {', '.join(missed)}"
    if not all(finding.is_as_wanted for finding in findings if not finding.is_planted):
        verdict += "; the unchanged code fails too, so this proves nothing"
    return verdict


if __name__ == "__main__":
    main()
