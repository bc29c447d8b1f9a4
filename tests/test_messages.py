"""What errors and commands say helps where the package is installed, without its manual."""

from __future__ import annotations

import ast
from collections.abc import Iterator
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[1]
INSTALLED = ("dynamo_py", "tools/dyn_cli", "tools/shopping_cart", "ring", "gossip")


def texts(tree: ast.Module) -> Iterator[str]:
    """All strings that are no documentation, but for that of commands, which ``--help`` shows."""
    unseen = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            unseen.add(node.value)
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef) and any(
            isinstance(each, ast.Call) and ast.unparse(each.func).endswith((".command", ".group"))
            for each in node.decorator_list
        ):
            yield ast.get_docstring(node) or ""
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and node not in unseen:
            yield node.value


@pytest.mark.slow
def test_no_message_points_to_a_page_that_is_not_installed():
    found = {
        f"{path.relative_to(ROOT)}: {text}"
        for folder in INSTALLED
        for path in (ROOT / folder).rglob("*.py")
        for text in texts(ast.parse(path.read_text(encoding="utf-8")))
        if "docs/" in text or ".md" in text
    }
    assert not found
