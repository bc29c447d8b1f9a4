// The Requests view: request rates, latencies, errors, and keys that are hot, large or in conflict.

import { chart } from "./charts.js";
import { count, figure, figures, h, keyLink, latency, name, nodeTables, number, problem, prose, rate, show, size, span, table } from "./dom.js";
import { get, repeat } from "./node.js";

const EVERY_MS = 2000;
const SLOW_ROWS = 8;
const EXTREME_ROWS = 5;
const SLOW_US = 50_000;

export function requests(main, _, { signal }) {
  const ask = async () => {
    try {
      const found = await get("requests", null, signal);
      if (!signal.aborted) show(main, h("div", null, view(found)));
    } catch (error) {
      if (!signal.aborted) show(main, problem(error));
    }
  };
  show(main, h("p", { class: "quiet" }, "Measuring…"));
  // The first request makes the nodes start measuring, so poll again after a short wait.
  ask().then(() => new Promise((resolve) => setTimeout(resolve, 700))).then(() => repeat(ask, EVERY_MS, signal));
}

const view = (found) => [
  h("h1", { class: "unseen" }, "Requests"),
  overview(found),
  charts(found.charts),
  perNode(found),
  (found.transactions.length > 0 || found.held_keys.length > 0) && transactions(found),
  found.errors.length > 0 &&
    table("Errors since the nodes started", [["Error"], ["Count", "n"], ["Last seen", "n minor"], ["Last message"]],
      found.errors.map((error) => ({ cells: [
        errorName(error.kind), number(error.count), `${span(error.age_ms / 1000)} ago`, [prose(error.last), h("small", null, "on ", name(error.node))],
      ] }))),
  slow(found.slow),
  h("div", { class: "columns" },
    keys("Busiest keys", "Requests per second", found.hot, rate, "No recent requests."),
    keys("Largest values", "Size", found.large, size, "No values have been seen yet."),
    keys("Keys with siblings", "Siblings", found.siblings, number, "None. Siblings are conflicting values, left by concurrent writes.")),
];

// Lets a name such as QuorumNotMet wrap only between its words.
const errorName = (kind) => h("span", { class: "words" }, kind.split(/(?=[A-Z])/).map((word) => [word, h("wbr")]));

function overview({ all, errors }) {
  const failed = errors.reduce((sum, error) => sum + error.count, 0);
  const of = (title, { rate: perSecond, us: [p50, p95, p99] }) => [
    figure(title, rate(perSecond), "per second",
      p50 === null ? "no recent requests" : [h("div", null, `median ${latency(p50)}`), h("div", null, `p95 ${latency(p95)}`)]),
    figure(`${title}, p99`, latency(p99), null, "normal: up to 50 ms", p99 > SLOW_US && "warning"),
  ];
  return figures(of("Gets", all.gets), of("Puts", all.puts),
    figure("In flight", number(all.in_flight), all.in_flight === 1 ? "request" : "requests", "normal: a few per client"),
    figure("Errors", number(failed), null, "since startup; normal: 0"));
}

function charts({ rates, latencies, errors }) {
  const oldest = Math.max(...[rates, latencies, errors].map((points) => points[0]?.[0] ?? 0));
  return h("div", { class: "charts" },
    chart("Requests per second", "/s", ["gets", "puts"], rates, oldest, "Measuring…"),
    chart("Latency, p99", " ms", ["gets", "puts"], latencies, oldest, latencies.length > 1 ? "No requests" : "Measuring…"),
    chart("Errors per second", "/s", ["errors"], errors, oldest, "Measuring…"),
    h("small", null, "Latencies and errors are recorded only while this view is open."));
}

// Shows a large cluster's busiest and slowest nodes. `statsOf` returns a node's rates and latencies.
function extremeNodes(nodes, statsOf, tableOf) {
  const highest = (measure) => nodes.toSorted((a, b) => measure(statsOf(b)) - measure(statsOf(a))).slice(0, EXTREME_ROWS);
  const choose = () => [
    ...highest((stats) => stats.reduce((sum, each) => sum + each.rate, 0)),
    ...highest((stats) => Math.max(...stats.map((each) => each.us[2]))),
  ];
  return nodeTables(nodes, choose, (others) => `${count(others, "node")} besides the busiest and the slowest`, tableOf);
}

const perNode = (found) => [
  found.silent.length > 0 && h("p", { class: "told warning" }, "These nodes did not respond, so their requests are missing: ", name(found.silent.join(", "))),
  extremeNodes(found.nodes, (node) => [node.gets, node.puts], (nodes) =>
    table("Requests by coordinator node", [["Node"], ["Gets/s", "n"], ["p99", "n"], ["Puts/s", "n"], ["p99", "n"], ["In flight", "n minor"]],
      nodes.map((node) => ({ cells: [
        name(node.name), rate(node.gets.rate), latency(node.gets.us[2]), rate(node.puts.rate), latency(node.puts.us[2]), number(node.in_flight),
      ] })))),
];

const transactions = (found) => [
  found.transactions.length > 0 && extremeNodes(found.transactions, (node) => [node], (nodes) =>
    table("Transactions by node", [["Node"], ["Commits/s", "n"], ["p99", "n"], ["Conflicts/s", "n"], ["Abandoned and finished", "n minor"]],
      nodes.map((node) => ({ cells: [
        name(node.name), rate(node.rate), latency(node.us[2]), rate(node.conflicts), number(node.swept)] })))),
  h("div", { class: "columns" },
    keys("Keys that cause conflicts", "Conflicts per second", found.conflict_keys, rate, "No recent commit has conflicted."),
    keys("Keys held by transactions", "Held for", found.held_keys, (s) => (s < 1 ? latency(s * 1e6) : span(s)), "No key is held.")),
];

const keys = (title, unit, found, shown, none) =>
  found.length
    ? table(title, [["Key"], [unit, "n"]], found.map((each) => ({ cells: [
      [h("small", null, name(each.bucket), " / "), keyLink(each.bucket, each.key)], shown(each.figure)] })))
    : h("section", null, h("h2", null, title), h("p", { class: "quiet" }, none));

function slow(found) {
  if (!found.length)
    return h("section", null, h("h2", null, "Slow requests"), h("p", { class: "quiet" }, "No request has taken more than 50 ms."));
  return [table("Slow requests, by stage", [["Key"], ["Duration", "n"], ["When", "n minor"], ["Stages"]],
    found.slice(0, SLOW_ROWS).map((each) => ({ cells: [
      [h("small", null, each.what, " ", name(each.bucket), " / "), keyLink(each.bucket, each.key)],
      latency(each.us),
      `${span(each.age_ms / 1000)} ago`,
      stages(each),
    ] }))), h("p", { class: "quiet" }, slowestStage(found))];
}

// Names the stage that was most often the slowest, which can point to a slow disk or node.
function slowestStage(found) {
  const times = new Map();
  for (const { stages: steps } of found) {
    const [longest] = steps.reduce((a, b) => (b[1] > a[1] ? b : a));
    times.set(longest, (times.get(longest) ?? 0) + 1);
  }
  const [[stage, most]] = [...times].sort((a, b) => b[1] - a[1]);
  return [`In ${number(most)} of the last ${count(found.length, "slow request")}, the slowest stage was “`, name(stage), "”."];
}

// Shows each stage's duration as a bar and as text, and highlights the longest stage.
function stages({ stages: steps, us }) {
  const longest = Math.max(...steps.map(([, took]) => took));
  let from = 0;
  const bars = steps.map(([, took]) => {
    const bar = h("svg:rect", { x: (100 * from) / us, width: (100 * took) / us, height: 1, class: took === longest ? "longest" : "" });
    from += took;
    return bar;
  });
  return h("div", { class: "stages" },
    h("svg:svg", { viewBox: "0 0 100 1", preserveAspectRatio: "none", "aria-hidden": "true" }, bars),
    h("ol", null, steps.map(([step, took]) =>
      h("li", { class: took === longest ? "longest" : null }, name(step), ` ${latency(took)}`))));
}
