// Draws who owns the ring, and how many partitions have lost replicas.
//
// An owner's partitions are scattered around the real ring, and thousands of them would blur into one
// colour. The drawing therefore gathers them into one arc for each owner.

import { count, h, number } from "./dom.js";
import { MARKS, grouped, marked, stateOf } from "./states.js";

const TURN = 2 * Math.PI;
const RADIUS = 78;
const LABEL_RADIUS = 97;
const CHARACTER_WIDTH = 6.6;
// Maximum number of arcs that can be told apart.
const ARCS_MAX = 48;
const GAP = 0.045;
// One node among hundreds must still be visible if it is down or selected.
const ANGLE_MIN = 0.05;
const URGENCY = ["good", "busy", "warning", "danger"];
const toneOf = (node) => stateOf(node)[1];

// Returns the finest grouping that has few enough arcs: its noun, and the nodes of each group.
function owners(nodes, hasMachines) {
  const groupings = [
    hasMachines ? ["machine", (node) => node.machine || node.name] : ["node", (node) => node.name],
    nodes.every((node) => node.zone) && ["zone", (node) => node.zone],
    ["state", (node) => stateOf(node)[0]],
  ].filter(Boolean).map(([noun, keyOf]) => [noun, grouped(nodes, keyOf)]);
  return groupings.find(([, groups]) => groups.size <= ARCS_MAX);
}

// Gives each group its angles, and divides them into one slice for each node.
function layout(groups, partitions) {
  let token = 0;
  const gap = groups.size > 1 ? GAP / 2 : 0;
  return [...groups].map(([title, nodes]) => {
    const tokens = nodes.reduce((sum, node) => sum + node.tokens, 0);
    const whole = (TURN * tokens) / partitions;
    const margin = Math.min(gap, whole / 4);
    const from = (TURN * token) / partitions + margin;
    const step = (whole - 2 * margin) / tokens;
    let at = from;
    const slices = nodes.toSorted((a, b) => URGENCY.indexOf(toneOf(a)) - URGENCY.indexOf(toneOf(b)))
      .map((node) => ({ node, from: at, to: (at += step * node.tokens) }));
    token += tokens;
    return { title, tokens, from, to: at, slices };
  });
}

function arc(radius, from, to) {
  const at = (angle) => `${(radius * Math.sin(angle)).toFixed(2)} ${(-radius * Math.cos(angle)).toFixed(2)}`;
  // Two halves, because one SVG arc cannot be a full circle.
  const half = (end) => `A${radius} ${radius} 0 0 ${to > from ? 1 : 0} ${at(end)}`;
  return `M${at(from)}${half((from + to) / 2)}${half(to)}`;
}

function visibleArc(radius, from, to) {
  const extra = Math.max(0, ANGLE_MIN - (to - from)) / 2;
  return arc(radius, from - extra, to + extra);
}

// Returns a group's arc, with one part for each tone.
const parts = ({ title, tokens, slices }) =>
  [...grouped(slices, ({ node }) => toneOf(node))].map(([tone, some]) =>
    h("svg:path", { class: `arc ${tone}`, stroke: tone === "good" ? null : `url(#fill-${tone})`,
      d: (tone === "good" ? arc : visibleArc)(RADIUS, some[0].from, some.at(-1).to) },
    h("svg:title", null, `${title}: ${count(tokens, "partition")}`)));

// Returns the ways to write a title, longest first: whole, without the words with which all `titles`
// end, and also without those with which they begin.
function abbreviations(titles) {
  const wordsOf = (title) => title.split(/(?=[-._])/);
  const all = titles.map(wordsOf);
  const shared = (wordAt) => Math.max(0, all[0].findIndex((_, i) => all.some((words) => wordAt(words, i) !== wordAt(all[0], i))));
  const [head, tail] = [shared((words, i) => words[i]), shared((words, i) => words.at(-1 - i))];
  return [[0, 0], [0, tail], [head, tail]].map(([first, last]) => (title) =>
    wordsOf(title).slice(first, -last || undefined).join("").replace(/^[-._]/, ""));
}

// Writes each group's name along its arc, if the name fits.
function labels(arcs) {
  const fits = (text, { from, to }) => text.length * CHARACTER_WIDTH <= (to - from + GAP) * LABEL_RADIUS;
  const ways = abbreviations(arcs.map((each) => each.title));
  const shorten = ways.find((way) => arcs.every((each) => fits(`■ ${way(each.title)}`, each))) ?? ways.at(-1);
  return arcs.map((each, i) => {
    // The least urgent node comes first, so one dead node does not mark its whole machine.
    const tone = toneOf(each.slices[0].node);
    const title = shorten(each.title);
    const text = [tone !== "good" && `${MARKS[tone]} ${title}`, title].find((option) => option && fits(option, each));
    const middle = (each.from + each.to) / 2;
    // In the lower half, the text runs the other way, so that it is not upside down.
    const d = Math.cos(middle) < -0.01 ? arc(LABEL_RADIUS + 8, middle + 3, middle - 3) : arc(LABEL_RADIUS, middle - 3, middle + 3);
    return text && [h("svg:path", { id: `label-${i}`, d }),
      h("svg:text", { class: `owner ${tone}` }, h("svg:textPath", { href: `#label-${i}`, startOffset: "50%" }, text))];
  });
}

// Stripes, dots and a grid tell the tones apart without their colours.
const fills = () => h("svg:defs", null, Object.entries({ busy: "M0 3H6M3 0V6", warning: "M3 3h0", danger: "M3 0V6" }).map(([tone, d]) =>
  h("svg:pattern", { id: `fill-${tone}`, class: tone, width: 6, height: 6, patternUnits: "userSpaceOnUse", patternTransform: "rotate(45)" },
    h("svg:rect", { width: 6, height: 6 }), h("svg:path", { d }))));

// Draws the ring of the local region. An inner line marks the share of `chosen`, if that is a node.
export function ring(found, chosen) {
  const region = found.regions.find((each) => each.is_local)?.name;
  const nodes = found.nodes.filter((node) => node.tokens > 0 && (!region || node.region === region));
  const [noun, groups] = owners(nodes, found.machines.length > 0);
  const arcs = layout(groups, found.partitions);
  const mine = arcs.flatMap((each) => each.slices).find(({ node }) => node === chosen);
  const drawn = arcs.flatMap(parts);
  const description = arcs.map(({ title, tokens }) => `${title} ${number(tokens)}`).join(", ");
  return h("figure", { class: "ring" },
    h("svg:svg", { viewBox: "-112 -112 224 224", role: "img", "aria-label": `Partitions by ${noun}: ${description}` },
      fills(),
      // A widened arc must lie on top of its healthy neighbours.
      URGENCY.map((tone) => drawn.filter((path) => path.classList.contains(tone))),
      arcs.length > 0 && labels(arcs),
      mine && h("svg:path", { class: "mine", d: visibleArc(RADIUS - 17, mine.from, mine.to) }),
      h("svg:text", { y: 4, class: "total" }, number(chosen ? chosen.tokens : found.partitions)),
      h("svg:text", { y: 22, class: "unit" }, chosen ? `of ${number(found.partitions)}` : found.partitions === 1 ? "partition" : "partitions")),
    h("figcaption", null,
      h("p", { class: "quiet" }, `The arcs group the partitions by ${noun === "state" ? "the state of their owner" : noun}.`),
      replicaHealth(found)));
}

// Counts the partitions by how many of their replicas are down.
function replicaHealth({ loss, partitions }) {
  if (!loss) return h("p", { class: "quiet" }, "The state of the replicas is unknown.");
  const rows = [
    ["all replicas up", "good", partitions - loss.touched - loss.newest - loss.gone],
    ["some replicas unreachable", "warning", loss.touched],
    ["most replicas unreachable", "danger", loss.newest],
    ["all replicas unreachable", "danger", loss.gone],
  ];
  return h("ul", { class: "health", "aria-label": "Partitions by the state of their replicas" },
    rows.filter(([, , amount]) => amount > 0).map(([label, tone, amount]) =>
      h("li", null, marked(`${number(amount)} with ${label}`, tone))));
}
