"""Runs `dyn-cli doctor`, and judges its findings. Only the command's public JSON is used."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec
import trio

from studies.incidents.scene import Scene

DOCTOR_S_MAX = 60.0
FAILURE_BYTES_MAX = 200


class PrintedFinding(msgspec.Struct, frozen=True):
    """An element of ``findings``."""

    code: str
    severity: Literal["note", "warning", "critical"]
    culprit: str
    evidence: str
    remedy: str

    def __str__(self) -> str:
        return f"{self.severity} {self.code}: {self.culprit}"


class DoctorOutput(msgspec.Struct, frozen=True):
    """The result of one run of the command."""

    findings: list[PrintedFinding]
    failure: str = ""
    """The reason why the command gave no list of findings."""

    @property
    def warnings(self) -> list[PrintedFinding]:
        """The findings from the severity "warning" on."""
        return [each for each in self.findings if each.severity != "note"]

    def __str__(self) -> str:
        return str(self.findings[0]) if self.findings else self.failure or "no finding"


class Truth(NamedTuple):
    """The cause of an incident."""

    code: str
    culprits: tuple[str, ...]
    writer: str = ""
    """A user who must appear in the culprit or in the evidence."""

    def is_named_by(self, diagnosis: DoctorOutput) -> bool:
        """Return whether the first finding has the code and all culprits, and no innocent node."""
        if not diagnosis.findings:
            return False
        first = diagnosis.findings[0]
        return (
            first.code == self.code
            and all(_mentions(first.culprit, name) for name in self.culprits)
            # Every node name in the finding, such as n2, must be a true culprit.
            and set(re.findall(r"\bn\d+\b", first.culprit)) <= set(self.culprits)
            and (not self.writer or _mentions(f"{first.culprit} {first.evidence}", self.writer))
        )


def _mentions(text: str, name: str) -> bool:
    return re.search(rf"\b{re.escape(name)}\b", text) is not None


async def diagnose(scene: Scene, keep: Path | None, name: str) -> DoctorOutput:
    """Run the command once. If ``keep`` is a directory, save the output there as NAME.json."""
    with trio.move_on_after(DOCTOR_S_MAX) as limit:
        done = await scene.run_command(["doctor", "--json"])
    if limit.cancelled_caught:
        return DoctorOutput([], f"doctor did not finish within {DOCTOR_S_MAX:g} s")
    if keep:
        await trio.Path(keep / f"{name}.json").write_bytes(done.stdout)
    try:
        return msgspec.json.decode(done.stdout, type=DoctorOutput)
    except msgspec.DecodeError as error:
        output = done.stderr or done.stdout[-FAILURE_BYTES_MAX:]
        last_line = output.decode(errors="replace").strip().rpartition("\n")[2]
        return DoctorOutput([], f"doctor exited with {done.returncode}: {error}: {last_line}")
