"""Measures goodput against offered load for the store and for etcd, and draws it as SVG."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from bench.peers.servers import version_of
from studies.objectives import print_progress
from studies.overload.loads import OpenLoop
from studies.overload.stores import StoreSetup, capacity_of, offer, running
from studies.overload.trials import UNSENT_PERCENT_MAX

FACTORS = (1, 2, 3, 5)
"""The steps of the load, in multiples of the capacity. Each step inherits the queues so far."""
LABELS = {"transaction": "transactions", "strong": "strong puts"}
WIDTH, HEIGHT = 560, 440
LEFT, RIGHT, TOP, BOTTOM = 64, 540, 20, 290
"""The edges of the area between the axes."""
LINE_HEIGHT = 19
STYLE = """
svg { --paper: #f7f8fa; --ink: #1c2128; --blue: #2155b5; --amber: #8a5400; }
@media (prefers-color-scheme: dark) {
  svg { --paper: #262b35; --ink: #e9ecf1; --blue: #8ab4ff; --amber: #f3bd68; }
}
rect { fill: var(--paper); }
text { fill: var(--ink); font: 13px system-ui, sans-serif; }
path { fill: none; stroke: currentColor; stroke-width: 2; }
circle { fill: currentColor; stroke: currentColor; }
.grid { color: var(--ink); stroke-width: 1; opacity: 0.15; }
.cluster { color: var(--blue); }
.etcd { color: var(--amber); }
.strong path { stroke-dasharray: 6 4; }
.behind { fill: var(--paper); }
"""


class CurvePoint(NamedTuple):
    """The rates of started and of successful calls, each divided by the capacity."""

    offered: float
    goodput: float
    is_behind: bool
    """Whether the generator has offered less than it should."""


class Curve(NamedTuple):
    """The points of one kind of request on one system."""

    label: str
    css_classes: str
    points: list[CurvePoint]


async def measure_curve(setup: StoreSetup, kind: str, step_s: float, calm_s: float) -> Curve:
    """Raise the load on new nodes step by step, and measure the second half of each step."""
    system = f"etcd {version_of('etcd')}" if setup.store == "etcd" else "dynamo-py"
    async with running(setup, kind) as (_, (generator,)):
        capacity = await capacity_of(generator, calm_s)
        halves = [OpenLoop(factor * capacity, step_s / 2) for factor in FACTORS for _ in range(2)]
        tallies = await offer(generator, halves)
    label, points = f"{system}, {LABELS[kind]} (capacity {capacity:,.0f}/s)", []
    print_progress(label)
    for factor, tally in zip(FACTORS, tallies[1::2], strict=True):
        offered, goodput = tally.started / tally.seconds / capacity, tally.goodput / capacity
        is_behind = 100 * (1 - offered / factor) > UNSENT_PERCENT_MAX
        points.append(CurvePoint(offered, goodput, is_behind))
        note = f"; the generator could not keep up with {factor} x" if is_behind else ""
        cpu = tally.cpu_s / tally.seconds
        print_progress(f"  {offered:.1f} x: goodput {goodput:.0%}, client CPU {cpu:.0%}{note}")
    return Curve(label, f"{setup.store} {kind}", points)


def draw(curves: Sequence[Curve]) -> str:
    """Return the plot as an SVG document."""
    points = [point for curve in curves for point in curve.points]
    goodput_max = math.floor(max(point.goodput for point in points)) + 1
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}"'
        f' width="{WIDTH}" height="{HEIGHT}" role="img">',
        "<title>Goodput against offered load</title>",
        f"<style>{STYLE}</style>",
        f'<rect width="{WIDTH}" height="{HEIGHT}" rx="8"/>',
        *_axes(goodput_max),
    ]
    legend_y = BOTTOM + 3 * LINE_HEIGHT
    for curve in curves:
        lines += _curve(curve, goodput_max, legend_y)
        legend_y += LINE_HEIGHT
    if any(point.is_behind for point in points):
        lines.append(_text(LEFT, legend_y, "Hollow points: the client could not keep up.", "start"))
    return "\n".join([*lines, "</svg>\n"])


def _x(offered: float) -> int:
    return round(LEFT + (RIGHT - LEFT) * offered / FACTORS[-1])


def _y(goodput: float, goodput_max: int) -> int:
    return round(BOTTOM - (BOTTOM - TOP) * goodput / goodput_max)


def _text(x: int, y: int, text: str, anchor: str = "middle") -> str:
    return f'<text x="{x}" y="{y}" dy="4" text-anchor="{anchor}">{text}</text>'


def _axes(goodput_max: int) -> Iterator[str]:
    for factor in range(FACTORS[-1] + 1):
        yield f'<path class="grid" d="M{_x(factor)} {TOP}V{BOTTOM}"/>'
        yield _text(_x(factor), BOTTOM + 14, str(factor))
    for halves in range(2 * goodput_max + 1):
        y = _y(halves / 2, goodput_max)
        yield f'<path class="grid" d="M{LEFT} {y}H{RIGHT}"/>'
        yield _text(LEFT - 8, y, f"{halves / 2:g}", "end")
    yield _text((LEFT + RIGHT) // 2, BOTTOM + 32, "offered load ÷ capacity")
    yield f'<g transform="rotate(-90)">{_text(-(TOP + BOTTOM) // 2, 18, "goodput ÷ capacity")}</g>'


def _curve(curve: Curve, goodput_max: int, legend_y: int) -> Iterator[str]:
    places = [(_x(point.offered), _y(point.goodput, goodput_max)) for point in curve.points]
    line = "L".join(f"{x} {y}" for x, y in places)
    yield f'<g class="{curve.css_classes}">'
    yield f'<path d="M{line}M{LEFT} {legend_y}h26"/>'
    for (x, y), point in zip(places, curve.points, strict=True):
        hollow = ' class="behind"' if point.is_behind else ""
        yield f'<circle cx="{x}" cy="{y}" r="3.5"{hollow}/>'
    yield _text(LEFT + 34, legend_y, curve.label, "start")
    yield "</g>"
