"""Records a scenario, recovers from power failures in it, and prints each outcome as JSON.

Usage: python -m power_failures SCENARIO ENGINE DURABILITY FAILURES SEED
"""

from __future__ import annotations

import json
import logging
import os
import random
import sys
import tempfile
import traceback
from itertools import chain, zip_longest
from pathlib import Path

from power_failures import nodes
from power_failures.disks import run
from power_failures.scenarios import SCENARIOS, Scenario


def choose_failures(scenario: Scenario, count: int, chance: random.Random) -> dict[int, str]:
    """Return positions and their phases, taken from all phases in turn.

    The power always fails just before a flush. No earlier moment since the previous flush has more
    blocks at risk, or more writes that were acknowledged.
    """
    flushes = [event for event in scenario.disks.events() if not event.data]
    by_phase = []
    for name, periods in scenario.phases.items():
        found = [each for each in flushes if any(each.time_us in period for period in periods)]
        assert found, f"no disk was flushed during the phase '{name}'"
        by_phase.append([(each.position, name) for each in chance.sample(found, len(found))])
    by_phase.reverse()  # If there are few failures, prefer the later, more specific phases.
    chosen: dict[int, str] = {}
    for position, name in filter(None, chain.from_iterable(zip_longest(*by_phase))):
        if len(chosen) < count:
            chosen.setdefault(position, name)
    return chosen


def outcome(scenario: Scenario, position: int) -> dict[str, object]:
    nodes.LOG.write_text("")
    try:
        wrong_keys, error = scenario.recover(position), ""
    except Exception:
        wrong_keys, error = [], traceback.format_exc()
    log = nodes.LOG.read_text() if wrong_keys or error else ""
    return {"wrong_keys": wrong_keys, "error": error, "log": log}


def set_up_namespaces() -> None:
    """Keep all files in a tmpfs, which the kernel removes however this process ends."""
    if os.getpid() != 1:
        sys.exit("this program needs namespaces of its own: run `make test-system`")
    run("ip", "link", "set", "lo", "up")
    run("mount", "-ttmpfs", "power-failures", directory := str(Path.cwd()))
    os.chdir(directory)
    tempfile.tempdir = "/proc/self/cwd"  # The path of the fork server's socket must be short.


def main(name: str, engine: str, durability: str, count: str, seed: str) -> None:
    set_up_namespaces()
    nodes.prepare()
    logging.basicConfig(filename=nodes.LOG)  # For the embedded node.
    chance = random.Random(int(seed))
    scenario = SCENARIOS[name](engine, durability, chance)
    try:
        with scenario.disks.recording():
            scenario.record()
    except Exception as error:
        error.add_note(nodes.LOG.read_text())
        raise
    phases = choose_failures(scenario, int(count), chance)
    for position in scenario.disks.failures(phases, chance):
        print(json.dumps({"phase": phases[position], **outcome(scenario, position)}), flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
