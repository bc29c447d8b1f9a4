// Draws small line charts with axes, from the points of history.py.

import { h, span } from "./dom.js";

const BOX = { width: 340, height: 140, left: 54, right: 314, top: 8, bottom: 118 };
// The periods that a chart can cover, each with the time between its ticks, in seconds.
const PERIODS = [[60, 20], [120, 60], [300, 120], [600, 180]];

// Renders a chart. `lines` are the names of the lines, which are also their CSS classes. Each point
// is [age in seconds, the value of each line or null, whether some nodes' figures are missing].
// `oldest` is the age that the chart must cover, so that neighbouring charts can share their period.
export function chart(title, unit, lines, points, oldest, emptyText) {
  const values = points.flatMap(([, each]) => each).filter((value) => value !== null);
  const peak = Math.max(0, ...values);
  const top = roundedUp(peak);
  const [period, tick] = PERIODS.find(([seconds]) => seconds >= oldest) ?? PERIODS.at(-1);
  const x = (age) => +(BOX.right - (age / period) * (BOX.right - BOX.left)).toFixed(1);
  const y = (value) => +(BOX.bottom - (value / top) * (BOX.bottom - BOX.top)).toFixed(1);
  const shading = shadingOf(points, x);
  return h("figure", { class: "chart" },
    h("figcaption", null, h("b", null, title),
      lines.length > 1 && lines.map((line, i) => h("span", { class: line }, `${i ? "┅" : "━"} ${line}`))),
    h("svg:svg", { viewBox: `0 0 ${BOX.width} ${BOX.height}`, role: "img",
      "aria-label": `${title} in the last ${span(period)}: ${values.length ? `peak ${label(peak, unit)}` : emptyText}` },
      h("svg:path", { class: "partial", d: shading }),
      valueAxis(top, unit, y),
      timeAxis(period, tick, x),
      lines.map((line, i) => h("svg:path", { class: `series ${line}`, d: pathOf(points, i, x, y) })),
      !values.length && h("svg:text", { class: "empty", x: x(period / 2), y: y(0.7 * top) }, emptyText)),
    shading && h("small", null, "Shaded: some nodes' figures are missing."));
}

// Returns the top of the value axis: a round number whose half is round too.
function roundedUp(peak) {
  const power = 10 ** Math.floor(Math.log10(Math.max(1, peak)));
  return power * [1, 2, 4, 6, 8, 10].find((factor) => factor * power >= peak);
}

function label(value, unit) {
  if (unit === " ms" && value >= 1000) return label(value / 1000, " s");
  return `${value.toLocaleString("en", { notation: "compact", maximumSignificantDigits: 3 })}${unit}`;
}

const valueAxis = (top, unit, y) =>
  h("svg:g", { class: "value-axis" }, [0, top / 2, top].map((value) => [
    h("svg:line", { x1: BOX.left, x2: BOX.right, y1: y(value), y2: y(value), class: value ? null : "base" }),
    h("svg:text", { x: BOX.left - 6, y: y(value) + 4 }, label(value, unit)),
  ]));

// Labels round times of the browser's clock.
function timeAxis(period, tick, x) {
  const now = Date.now() / 1000;
  const format = { hour: "2-digit", minute: "2-digit", second: tick < 60 ? "2-digit" : undefined, hourCycle: "h23" };
  const ticks = [];
  for (let at = Math.floor(now / tick) * tick; now - at <= period; at -= tick) {
    const position = x(now - at);
    ticks.unshift([
      h("svg:line", { x1: position, x2: position, y1: BOX.bottom, y2: BOX.bottom + 4, class: "base" }),
      h("svg:text", { x: position, y: BOX.height - 4 }, new Date(at * 1000).toLocaleTimeString("en", format)),
    ]);
  }
  return h("svg:g", { class: "time-axis" }, ticks);
}

// Connects neighbouring values, and leaves a gap at each null. "h0" draws a lone value as a dot.
const pathOf = (points, i, x, y) =>
  points.map(([age, values], at) => {
    if (values[i] === null) return "";
    const position = `${x(age)} ${y(values[i])}`;
    return at > 0 && points[at - 1][1][i] !== null ? `L${position}` : `M${position}h0`;
  }).join("");

// Covers the time between each partial point and the point before it.
const shadingOf = (points, x) =>
  points.map(([age, , isPartial], at) =>
    isPartial && at > 0 ? `M${x(points[at - 1][0])} ${BOX.top}H${x(age)}V${BOX.bottom}H${x(points[at - 1][0])}Z` : "").join("");
