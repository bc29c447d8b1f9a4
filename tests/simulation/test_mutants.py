"""The planted bugs of `make sim-mutants` fit the code, and a rotating share of them is found."""

from __future__ import annotations

import ast
import builtins
import re
import subprocess

import pytest

from planted_bugs import CORRECT
from studies.mutants import (
    MUTANTS,
    ROOT,
    RUN_WALL_S_MAX,
    Mutant,
    load,
    load_all,
    look_for,
    run_many,
    unchanged,
)

SHARES = 24
"""Number of shares into which the bugs are divided. A commit runs one. The suite runs all bugs that
have an assertion elsewhere, and leaves the rare ones to `make sim-mutants`."""
SEEDS_MAX = 40


def share_of_this_commit() -> list[Mutant]:
    """Choose by the commit's hash, so that a failure can be repeated. An sdist has no commit."""
    commit = "0"
    if (ROOT / ".git").exists():
        commit = subprocess.check_output(["git", "rev-parse", "HEAD"], cwd=ROOT, text=True)
    rotating = [each for each in load_all() if not (each.assertion or each.is_rare)]
    return rotating[int(commit, 16) % SHARES :: SHARES]


def search(mutant: Mutant, first_seed: int, seeds: int):
    options = f"--from {first_seed} --count {seeds} --duration 30 --processes 1 --stop-at-first"
    options += f" --run-limit {RUN_WALL_S_MAX}"
    return look_for(mutant, options.split(), run_many, root=ROOT)


@pytest.mark.long
@pytest.mark.parametrize("mutant", share_of_this_commit(), ids=lambda mutant: mutant.name)
def test_a_planted_bug_is_found(mutant: Mutant) -> None:
    finding = search(mutant, 1, SEEDS_MAX)
    assert finding.is_as_wanted, finding
    # The suite itself runs a bug's test on the correct code, unless the bug brings other changes.
    if mutant.given or not mutant.test:
        control = search(unchanged(mutant), finding.seed or 1, 1)
        assert control.is_as_wanted, control


@pytest.mark.parametrize("name", [file.stem for file in sorted(MUTANTS.glob("*.toml"))])
def test_a_planted_bug_applies_and_compiles(name: str) -> None:
    mutant = load(MUTANTS / f"{name}.toml")
    changed = mutant.sources(ROOT)
    assert changed
    for file, source in changed.items():
        assert source != (ROOT / file).read_text(encoding="utf-8")
        compile(source, file, "exec")


@pytest.mark.parametrize("name", [mutant.name for mutant in load_all() if mutant.given])
def test_the_given_changes_of_a_bug_apply_without_it(name: str) -> None:
    with_bug = load(MUTANTS / f"{name}.toml")
    given = unchanged(with_bug).sources(ROOT)
    assert given
    for file, source in given.items():
        compile(source, file, "exec")
    assert with_bug.sources(ROOT) != given


def test_every_bug_that_names_an_assertion_is_planted_by_its_test() -> None:
    def is_planted(mutant: Mutant) -> bool:
        file, _, name = mutant.test.partition("::")
        function = name.removesuffix(f"[{CORRECT}]")
        decorated = rf"^@with_planted_bugs\n(@.*\n)*(async )?def {re.escape(function)}\("
        source = (ROOT / file).read_text(encoding="utf-8")
        return function != name and bool(re.search(decorated, source, re.MULTILINE))

    assert [each.name for each in load_all() if each.assertion and not is_planted(each)] == []


def test_every_planted_bug_has_a_reason() -> None:
    def has_reason(mutant: Mutant) -> bool:
        why = mutant.why.strip()
        return why.endswith(".") and len(why) > 60

    assert [mutant.name for mutant in load_all() if not has_reason(mutant)] == []


@pytest.mark.slow
def test_planted_bugs_use_only_names_that_exist() -> None:
    """After a rename, a bug could otherwise be found only because its own code crashes."""
    files = [
        file for name in ("dynamo_py", "ring", "gossip") for file in (ROOT / name).rglob("*.py")
    ]
    known = set(re.findall(r"\w+", "\n".join(file.read_text(encoding="utf-8") for file in files)))
    known |= {*dir(builtins), *dir(dict), *dir(list), *dir(set), *dir(bytes)}
    unknown = set()
    for mutant in load_all():
        nodes = [
            node for source in mutant.sources(ROOT).values() for node in ast.walk(ast.parse(source))
        ]
        used = [node for node in nodes if isinstance(node, ast.Name | ast.Attribute)]
        names = {
            kind: {
                getattr(node, "attr", None) or node.id for node in used if type(node.ctx) is kind
            }
            for kind in (ast.Load, ast.Store)
        }
        defined = {getattr(node, "name", None) or getattr(node, "arg", None) for node in nodes}
        unknown |= {(mutant.name, n) for n in names[ast.Load] - names[ast.Store] - defined - known}
    assert unknown == set()
