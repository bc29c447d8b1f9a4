"""Finds the benchmark programs in tools/bench."""

from __future__ import annotations

from pathlib import Path

ROOT = Path(__file__).parents[2]
CHILD_PROCESSES = {"bench.client_program", "bench.regions.node"}
"""Programs that only other benchmarks start."""


def benchmark_modules() -> dict[str, str]:
    """Return each benchmark's module, by the name with which `python -m` runs it."""
    modules = {}
    for path in sorted((ROOT / "tools/bench").rglob("*.py")):
        module = ".".join(path.relative_to(ROOT / "tools").with_suffix("").parts)
        name = module.removesuffix(".__main__")
        is_program = name != module or "__main__" in path.read_text(encoding="utf-8")
        if is_program and name not in CHILD_PROCESSES:
            modules[name] = module
    return modules
