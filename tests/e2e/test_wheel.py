"""The wheel, installed where nothing else is, brings programs that start.

The environment is made without pip and without a network: the distributions that the wheel
says it needs, and theirs in turn, are copied from the environment that runs the tests, file by
file as their records list them. Whatever the wheel forgets to require is therefore missing,
and whatever it forgets to ship too: no path leads back to this tree.
"""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import venv
import zipfile
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[2]
TOPS = {"dynamo_py", "dyn_cli", "pytest_dynamo_py", "shopping_cart", "dynamo_py.pth"}
"""What the wheel puts among the packages of others."""
PACKAGES = ("dynamo_py", "ring", "gossip", "dyn_cli", "shopping_cart")
OPTIONAL_DEPENDENCIES = {
    "dynamo_py.celery.backend": "celery",
    "dynamo_py.storage.engines.rocksdb": "rocksdict",
    "dynamo_py.storage.salvage.rocksdb": "rocksdict",
    "dynamo_py.opentelemetry": "opentelemetry-distro",
    "dyn_cli.files.parquet.cells": "pyarrow",
    "dynamo_py.analysis.cells": "pyarrow",
    "dynamo_py.analysis.dask": "dask",
    "dynamo_py.analysis.instances": "pyarrow",
    "dynamo_py.analysis.ray": "ray",
    "dynamo_py.analysis.tasks": "pyarrow",
    "dynamo_py.client.parts.columns": "pyarrow",
    "dynamo_py.client.parts.decimals": "pyarrow",
    "dynamo_py.client.parts.tables": "pyarrow",
    "dynamo_py.caches.cachelib": "cachelib",
    "dynamo_py.caches.flask": "cachelib",
    "dynamo_py.caches.django": "django",
    "dynamo_py.caches.dogpile": "dogpile.cache",
}
"""For each module that needs an optional package, the name that its `ImportError` must give."""
COMMAND_TIMEOUT_S = 60


def run(*command: str | Path, cwd: Path) -> str:
    """What the command prints; fails the test with all of its output when it fails."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    done = subprocess.run(
        command,
        cwd=cwd,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )
    assert done.returncode == 0, f"{command}: exit {done.returncode}\n{done.stdout}"
    return done.stdout


def needed_by(requirements: list[str], extras: set[str]) -> Iterator[Requirement]:
    """The requirements that hold on this machine with these extras."""
    for text in requirements:
        requirement = Requirement(text)
        contexts = [{"extra": extra} for extra in extras or {""}]
        if requirement.marker is None or any(map(requirement.marker.evaluate, contexts)):
            yield requirement


def closure(requirements: list[str]) -> dict[str, metadata.Distribution]:
    """The distributions that these requirements lead to, by canonical name."""
    found: dict[str, metadata.Distribution] = {}
    visited: set[tuple[str, frozenset[str]]] = set()
    waiting = list(needed_by(requirements, set()))
    while waiting:
        requirement = waiting.pop()
        name = canonicalize_name(requirement.name)
        visit = (name, frozenset(requirement.extras))
        if visit in visited:
            continue
        visited.add(visit)
        found[name] = metadata.distribution(name)
        waiting += needed_by(found[name].requires or [], requirement.extras)
    return found


def copy_distribution(distribution: metadata.Distribution, site_packages: Path) -> None:
    """Copy what the distribution's record lists; its scripts, outside, are left out."""
    for file in distribution.files or ():
        if ".." not in file.parts and "__pycache__" not in file.parts:
            target = site_packages / file
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(str(file.locate()), target)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("wheel")
    run(sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", folder, cwd=ROOT)
    (built,) = folder.glob("*.whl")
    return built


@pytest.fixture(scope="module")
def programs(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The folder of programs of an environment that holds the wheel and what it requires."""
    home = tmp_path_factory.mktemp("environment")
    venv.create(home, with_pip=False, symlinks=True)
    python = home / "bin" / "python"
    where = "import sysconfig; print(sysconfig.get_path('purelib'), end='')"
    site_packages = Path(run(python, "-c", where, cwd=home))
    (information,) = metadata.distributions(path=[str(wheel)])
    for distribution in closure(information.requires or []).values():
        copy_distribution(distribution, site_packages)
    pip = (sys.executable, "-m", "pip", "--python", python, "--disable-pip-version-check")
    run(*pip, "install", "--quiet", "--no-deps", "--no-index", wheel, cwd=home)
    run(*pip, "check", cwd=home)
    return home / "bin"


def test_the_wheel_holds_the_five_packages_and_nothing_else(wheel: Path) -> None:
    names = zipfile.ZipFile(wheel).namelist()
    assert {name.split("/")[0] for name in names if ".dist-info/" not in name} == TOPS
    typed = [name.split("/")[-2] for name in names if name.endswith("/py.typed")]
    assert sorted(typed) == sorted([*PACKAGES, "pytest_dynamo_py"])


def test_distributions_that_own_the_same_names_come_and_go_beside_the_wheel(
    programs: Path, tmp_path: Path
) -> None:
    show = (programs / "python", "-c", "import dynamo_py.ring, ring; print(ring.__all__)")
    ours = run(*show, cwd=tmp_path)
    assert "PreferenceList" in ours
    where = "import sysconfig; print(sysconfig.get_path('purelib'), end='')"
    foreign = Path(run(programs / "python", "-c", where, cwd=tmp_path), "ring")
    foreign.mkdir()
    try:
        (foreign / "__init__.py").write_text("__all__ = ['a cache']\n", encoding="utf-8")
        assert run(*show, cwd=tmp_path) == "['a cache']\n"
    finally:
        shutil.rmtree(foreign)
    assert run(*show, cwd=tmp_path) == ours


def test_every_module_of_the_wheel_can_be_imported_or_names_its_dependency(
    programs: Path, tmp_path: Path
) -> None:
    script = tmp_path / "import_all.py"
    script.write_text(
        "import importlib, pkgutil, sys\n"
        f"optional = {OPTIONAL_DEPENDENCIES}\n"
        f"for top in {PACKAGES}:\n"
        "    package = importlib.import_module(top)\n"
        "    assert package.__file__.startswith(sys.prefix), package.__file__\n"
        "    for found in pkgutil.walk_packages(package.__path__, top + '.'):\n"
        "        if found.name.endswith('__main__'):\n"
        "            continue\n"
        "        needed = optional.pop(found.name, None)\n"
        "        try:\n"
        "            importlib.import_module(found.name)\n"
        "        except ImportError as error:\n"
        "            if not (needed and needed in str(error) and 'pip install ' in str(error)):\n"
        "                raise\n"
        "        else:\n"
        "            assert not needed, f'{found.name} does not need {needed}'\n"
        "assert not optional, optional\n",
        encoding="utf-8",
    )
    run(programs / "python", "-W", "error", script, cwd=tmp_path)


@pytest.mark.parametrize("imports", ["pytest", "dynamo_py, dyn_cli, pytest"])
def test_the_fixtures_of_the_wheel_work_and_pytest_does_not_rewrite_the_library(
    programs: Path, tmp_path: Path, imports: str
) -> None:
    for distribution in closure(["pytest"]).values():
        copy_distribution(distribution, tmp_path / "packages")
    (tmp_path / "test_it.py").write_text(
        "import dynamo_py.sync\n"
        "def test_it(dynamo_store):\n"
        "    assert dynamo_store.bucket('b').counter('n').add(1) == 1\n"
        "    assert type(dynamo_py.sync.__loader__).__name__ == 'SourceFileLoader'\n",
        encoding="utf-8",
    )
    start = f"import sys; sys.path.append('packages'); import {imports}; sys.exit(pytest.main())"
    run(programs / "python", "-c", start, "-Werror", "test_it.py", cwd=tmp_path)


def test_dyn_cli_of_the_wheel_tells_its_version(
    programs: Path, wheel: Path, tmp_path: Path
) -> None:
    version = wheel.name.split("-")[1]
    assert version in run(programs / "dyn-cli", "--version", cwd=tmp_path)


def test_the_shopping_cart_of_the_wheel_shows_its_help(programs: Path, tmp_path: Path) -> None:
    assert "Usage" in run(programs / "shopping-cart", "--help", cwd=tmp_path)
