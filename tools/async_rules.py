"""Checks files against the rules of flake8-async: `python tools/async_rules.py FILE…`.

flake8-async takes a third of a second per file, nearly all of it to build a concrete syntax tree.
Only the rule about `yield` inside a nursery or cancel scope needs that tree. This script therefore
runs the full program only on files that contain such a `yield`, and checks the other files with
Python's faster abstract syntax tree.
"""

from __future__ import annotations

import ast
import re
import sys
from argparse import ArgumentParser
from collections.abc import Iterator
from pathlib import Path

from flake8_async import Plugin
from flake8_async.base import Error
from flake8_async.runner import Flake8AsyncRunner

# Disabled rules:
# - ASYNC106 and ASYNC9xx are optional.
# - ruff checks ASYNC100, ASYNC109 and ASYNC300 faster or better.
# - ASYNC114 is noisy, because `run` is a common name.
# - ASYNC124 wants an `async def` without `await` to be synchronous, which is impossible if a
#   Protocol declares the method async.
OPTIONS = (
    "--disable=ASYNC100,ASYNC106,ASYNC109,ASYNC114,ASYNC124,ASYNC300,ASYNC9",
    # These calls block, so they must run in a thread.
    "--async200-blocking-calls=os.fsync->offload,os.fdatasync->offload,sqlite3.*->offload",
)
SCOPE = re.compile(r"open_nursery|CancelScope|move_on_a|fail_a")
IGNORED = re.compile(r"# noqa: (ASYNC\d+)")


def has_yield_in_scope(tree: ast.AST) -> bool:
    """Return whether the code contains a `yield` inside a nursery or a cancel scope."""
    return any(
        isinstance(inner, ast.Yield | ast.YieldFrom)
        for block in ast.walk(tree)
        if isinstance(block, ast.With | ast.AsyncWith)
        if any(SCOPE.search(ast.unparse(item)) for item in block.items)
        for inner in ast.walk(block)
    )


def errors_in(source: str) -> Iterator[Error]:
    """Yield the rule violations in a module that are not suppressed with `# noqa`."""
    tree, lines = ast.parse(source), source.splitlines()
    if has_yield_in_scope(tree):
        yield from Plugin.from_source(source).run()
        return
    # This faster runner ignores suppressing comments, so apply them here.
    for error in Flake8AsyncRunner.run(tree, Plugin(tree, []).options):
        if error.code not in IGNORED.findall(lines[error.line - 1]):
            yield error


def main(paths: list[str]) -> int:
    """Print each violation in these files, and return the exit status."""
    parser = ArgumentParser()
    Plugin.add_options(parser)
    Plugin.parse_options(parser.parse_args(OPTIONS))
    found = [
        f"{path}:{error}"
        for path in paths
        for error in sorted(errors_in(Path(path).read_text(encoding="utf-8")))
    ]
    print(*found, sep="\n", end="\n" if found else "")
    return bool(found)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
