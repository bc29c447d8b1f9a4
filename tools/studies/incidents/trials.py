"""Runs the incidents one after the other, each on a new cluster, and prints the results."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import trio

from dyn_cli.framework.failures import Failed
from dyn_cli.framework.output import print_table, print_text
from dynamo_py.errors import DynamoError
from studies.incidents.catalogue import INCIDENTS, Effect
from studies.incidents.diagnosis import diagnose
from studies.incidents.machine import NotRun
from studies.incidents.scene import Scene, new_scene
from studies.objectives import Objective, print_progress

SET_UP_S = 300.0
POLL_S = 5.0
"""Minimum interval between the starts of two runs of `doctor`."""
EFFECT_S = 120.0
"""Maximum time to wait for the proof that a fault is in effect. Tombstones are due after 60 s."""
INCIDENTS_PER_MISS = 12
"""One miss is acceptable for each full dozen of incidents, so 22 of 24 must be named."""
NAMED, MISSED, NOT_RUN = "named", "MISSED", "not run"


class _Row(NamedTuple):
    incident: str
    result: str
    after: str
    warnings: str
    first_finding: str


async def _confirm(effect: Effect) -> str:
    """Poll ``effect`` until the fault is in effect, and return its description of the proof.

    Raises `NotRun` if that does not happen within `EFFECT_S`.
    """
    text = "no answer"
    with trio.move_on_after(EFFECT_S):
        while True:
            try:
                is_in_effect, text = await effect()
            except DynamoError as error:
                is_in_effect, text = False, str(error)
            if is_in_effect:
                return text
            await trio.sleep(1)
    raise NotRun(f"the fault had no effect: {text}")


async def _trial(scene: Scene, name: str, patience_s: float, keep: Path | None) -> _Row:
    """Cause an incident, and rerun `doctor` until it names the cause or ``patience_s`` has passed.

    Raises `NotRun` if the incident cannot be set up, or has no effect.
    """
    cause, truth = INCIDENTS[name]
    with trio.move_on_after(SET_UP_S) as limit:
        effect = await cause(scene)
    if limit.cancelled_caught:
        raise NotRun(f"it was not set up after {SET_UP_S:g} s")
    started_s = trio.current_time()
    for run in range(int(patience_s / POLL_S) + 1):
        await trio.sleep_until(started_s + run * POLL_S)
        diagnosis = await diagnose(scene, keep, f"{name}-{run:02}")
        took_s = trio.current_time() - started_s
        print_progress(f"{name}: {took_s:.0f} s: {diagnosis}")
        if truth.is_named_by(diagnosis) or took_s >= patience_s:
            break
    # The proof comes last, because its requests could give `doctor` a clue.
    print_progress(f"{name}: in effect: {await _confirm(effect)}")
    result = NAMED if truth.is_named_by(diagnosis) else MISSED
    return _Row(name, result, f"{took_s:.0f} s", str(len(diagnosis.warnings)), str(diagnosis))


async def run_incidents(
    names: Sequence[str], patience_s: float, port: int, keep: Path | None
) -> list[Objective]:
    """Run these incidents. One that cannot be run counts as not named."""
    rows = []
    for name in names:
        try:
            async with new_scene(port) as scene:
                row = await _trial(scene, name, patience_s, keep)
        except (Failed, DynamoError) as error:
            print_progress(f"{name}: {NOT_RUN}: {error}")
            row = _Row(name, NOT_RUN, "", "", str(error))
        rows.append(row)
    print_table([each.replace("_", " ") for each in _Row._fields], rows)
    results = [row.result for row in rows]
    named = results.count(NAMED)
    print_text(f"{named} of {len(rows)} named, {results.count(NOT_RUN)} {NOT_RUN}")
    return [Objective("incidents not named", len(rows) - named, len(rows) // INCIDENTS_PER_MISS)]
