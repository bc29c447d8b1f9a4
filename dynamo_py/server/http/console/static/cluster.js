// The Cluster view: findings, the members, the ring, data transfers, pending hints and replicas that differ.

import { LISTED_MAX, count, figure, figures, h, name, nodeTables, number, prose, show, size, span, table } from "./dom.js";
import { findingList } from "./findings.js";
import { ring } from "./ring.js";
import { detectedState, grouped, stateMark, stateOf } from "./states.js";

const needsAttention = (node) => stateOf(node)[1] !== "good" || node.keys < 0;

// Returns a link to another node's console.
export const consoleOf = (node, text = node.http) => h("a", { href: `${location.protocol}//${node.http}/` }, name(text));

export function cluster(main, [chosen], { latest }) {
  const selected = chosen && decodeURIComponent(chosen);
  let pointed = null;

  function point(node) {
    pointed = node;
    draw(latest.found);
  }

  function draw(found) {
    const tasks = findingList("Findings", found.findings.filter((each) => each.needs_action));
    if (!found.nodes) return show(main, h("div", null, tasks, h("p", null, "Details will appear once this node has found its cluster.")));
    const nodes = [...found.nodes].sort((a, b) => (stateOf(a)[1] === "good") - (stateOf(b)[1] === "good"));
    const node = found.nodes.find((each) => each.name === (pointed ?? selected));
    const tableOf = (some) => membersTable(some, found, selected, point);
    const members = found.machines?.length
      ? byMachine(found, tableOf)
      : nodeTables(nodes, (all) => all.filter(needsAttention), (others) => count(others, "healthy node"), tableOf);
    // If the member list can be longer than a screen, show the work in progress above it.
    const tables = [h("div", null, regionsTable(found.regions), members), h("div", null, work(found))];
    show(main, h("div", { class: "cluster" },
      h("h1", { class: "unseen" }, "Cluster"),
      h("div", { class: "tasks" }, tasks),
      overview(found),
      h("aside", null, ring(found, node), node && details(node)),
      h("div", { class: "tables" }, (found.machines?.length || nodes.length) > LISTED_MAX ? tables.reverse() : tables,
        findingList("Notes", found.findings.filter((each) => !each.needs_action)))));
  }

  latest.onUpdate = draw;
  if (latest.found) draw(latest.found);
  else show(main, h("p", { class: "quiet" }, "…"));
}

const countUp = (nodes) => nodes.filter((node) => !node.is_down).length;

function overview(found) {
  const up = countUp(found.nodes);
  const { pairs, equal, new: fresh, oldest_s: oldest } = found.sync;
  const stored = found.nodes.reduce((sum, node) => sum + Math.max(0, node.bytes), 0);
  return figures(
    figure("Nodes up", up, `of ${found.nodes.length}`, "normal: all", up < found.nodes.length && "warning"),
    figure("Matching replicas", number(equal), `of ${count(pairs, "pair")}`,
      !pairs ? (found.copies > 1 ? "no two replicas can be compared now" : "each key has only one replica") : fresh ? `${number(fresh)} will be compared shortly` : !equal ? "normal: all" : `normal: all; compared in the last ${span(oldest)}`,
      equal < pairs && "busy"),
    figure("Writes awaiting handoff", number(found.hints_total), found.hints_total === 1 ? "hint" : "hints",
      "normal: 0 while all nodes are up", found.hints_total && "busy"),
    figure("Data left to move", size(found.left_bytes), null, "normal: 0 B unless nodes join or leave",
      found.left_bytes && "busy"),
    figure("Stored", size(stored), null, `on ${found.nodes.some((node) => node.bytes < 0) ? "the nodes that respond" : "all disks"}; normal: ${count(found.copies, "replica")} of each key${found.regions?.length ? " in this region" : ""}`));
}

function details(node) {
  const properties = {
    State: stateMark(node),
    [`${detectedState(node).replace(/^./, (first) => first.toUpperCase())} for`]: span(node.state_ms / 1000),
    "Client address": name(node.address || "none"),
    "HTTP address": node.http ? consoleOf(node) : "none",
    Region: node.region && name(node.region),
    Zone: name(node.zone || "none"),
    Machine: node.machine && name(node.machine),
    Weight: number(node.weight),
    Stored: size(node.bytes),
    "Disk free": node.disk && `${size(node.disk.free_bytes)} of ${size(node.disk.bytes)}`,
    Records: node.keys < 0 ? "?" : number(node.keys),
    "Hints held": node.hints < 0 ? "?" : number(node.hints),
    Bootstrapping: node.incomplete > 0 && count(node.incomplete, "replica"),
    Clock: node.ahead_ms && `${span(Math.abs(node.ahead_ms) / 1000)} ${node.ahead_ms > 0 ? "ahead" : "behind"}`,
    Release: node.release || "?",
  };
  return h("section", { class: "details" },
    h("h2", null, name(node.name)),
    h("dl", { class: "facts" }, Object.entries(properties).filter(([, value]) => value).map(([title, value]) =>
      [h("dt", null, title), h("dd", null, value)])));
}

const regionsTable = (regions) => regions?.length > 0 &&
  table("Regions", [["Region"], ["State"], ["Nodes up", "n"], ["Replicas", "n minor"], ["Lag", "n"]],
    regions.map((region) => ({ cells: [
      [name(region.name), region.is_local && " (local)", region.is_home && " (home)"],
      region.state.replace("down", "unreachable"),
      `${region.nodes.length - region.down.length} of ${region.nodes.length}`,
      [...new Set([region.replicas, region.target_replicas])].join(" → "),
      span(region.lag_seconds),
    ] })));

// Renders a row for each machine, and below these rows, each machine's nodes in a folded table.
function byMachine(found, tableOf) {
  const machines = found.machines.map((machine) =>
    ({ ...machine, nodes: found.nodes.filter((node) => machine.nodes.includes(node.name)) }));
  return nodeTables(machines, (all) => all.filter((machine) => machine.nodes.some(needsAttention)),
    (others) => count(others, "healthy machine"),
    (some) => h("div", { class: "machines" }, machinesTable(some, found), some.map((machine) =>
      h("details", null, h("summary", null, `${count(machine.nodes.length, "node")} of `, name(machine.name)), tableOf(machine.nodes)))));
}

// Shows the state that all of a machine's nodes share, or otherwise the nodes that are not just up.
function machineState(nodes) {
  const groups = grouped(nodes, (node) => stateOf(node)[0]);
  if (groups.size === 1) return stateMark(nodes[0]);
  groups.delete("up");
  return [...groups.values()].map((some) =>
    h("div", null, stateMark(some[0]), ": ", some.length > 1 ? count(some.length, "node") : name(some[0].name)));
}

const RESOURCES = [["Disk free", "n"], ["CPU", "n"], ["Memory free", "n"]];

// Returns the cells for `RESOURCES`. The nodes of a machine can have different disks and limits, so
// each cell shows the node that has the least left.
function resources(nodes) {
  const worst = (kind, left) => nodes.map((node) => node[kind]).filter(Boolean).sort((a, b) => left(a) - left(b))[0];
  const cell = (value, total) => [value, " ", h("small", { class: "total" }, `of ${total}`)];
  const [disk, memory] = ["disk", "memory"].map((kind) => worst(kind, (each) => each.free_bytes))
    .map((each) => (each ? cell(size(each.free_bytes), size(each.bytes)) : "?"));
  const cpu = worst("cpu", (each) => -each.percent);
  return [disk, cpu ? cell(`${cpu.percent} %`, count(cpu.cores, "core")) : "?", memory];
}

const machinesTable = (machines, found) =>
  table("Machines", [["Machine"], ...(found.regions?.length ? [["Region"]] : []), ["State"], ["Nodes up", "n minor"], ["Ring share", "n minor"], ["Stored", "n minor"], ["Hints held", "n minor"], ...RESOURCES],
    machines.map((machine) => ({ cells: [
      name(machine.name),
      ...(found.regions?.length ? [name(machine.region)] : []),
      machineState(machine.nodes),
      `${countUp(machine.nodes)} of ${machine.nodes.length}`,
      `${((100 * machine.tokens) / found.partitions).toFixed(1)} %`,
      machine.bytes === null ? "?" : size(machine.bytes),
      machine.hints === null ? "?" : number(machine.hints),
      ...resources(machine.nodes),
    ] })));

const membersTable = (nodes, found, selected, point) =>
  table("Members", [["Node"], ...(found.regions?.length ? [["Region"]] : []), ["State"], ["Duration", "n minor"], ["Ring share", "n minor"], ["Stored", found.machines.length ? "n" : "n minor"], ["Hints held", "n minor"], ...(found.machines.length ? [] : RESOURCES)],
    nodes.map((node) => ({
      "aria-selected": node.name === selected ? "true" : null,
      onmouseenter: () => point(node.name),
      onmouseleave: () => point(null),
      cells: [
        h("a", { href: node.name === selected ? "#/" : `#/node/${encodeURIComponent(node.name)}` }, name(node.name)),
        ...(found.regions?.length ? [name(node.region)] : []),
        stateMark(node),
        // The time that the node has been up or down. Name that state if the State column shows
        // something else, such as "leaving".
        `${stateOf(node)[0] === detectedState(node) || node.is_down ? "" : `${detectedState(node)} `}${span(node.state_ms / 1000)}`,
        `${((100 * node.tokens) / found.partitions).toFixed(1)} %`,
        size(node.bytes),
        node.hints < 0 ? "?" : number(node.hints),
        ...(found.machines.length ? [] : resources([node])),
      ],
    })));

// Returns the tables of work in progress and of problems. Usually there are none.
function work(found) {
  const isDown = new Set(found.nodes.filter((node) => node.is_down).map((node) => node.name));
  // One dead machine fills these tables with a row for each pair of nodes, so they start folded.
  const pairTable = (caption, ...rest) => found.machines?.length
    ? h("details", null, h("summary", null, caption), table("By pair of nodes", ...rest))
    : table(caption, ...rest);
  return [
    found.jobs?.length > 0 &&
      table("Background jobs", [["Node"], ["Job"], ["Remaining", "n"], ["Rate", "n minor"], ["Time left", "n"]],
        found.jobs.map((job) => ({ cells: [
          name(job.node), name(job.kind), count(job.left, job.unit),
          job.per_hour >= 300 ? `${number(Math.round(job.per_hour / 60))}/min` : job.per_hour ? `${job.per_hour}/h` : "?",
          job.waits_for.length ? `waits for ${job.waits_for.join(", ")}` : job.eta_s === null ? "?" : span(job.eta_s),
        ] }))),
    found.moving.length > 0 &&
      table("Data transfers", [["From"], ["To"], ["Copied"], ["Rate", "n minor"], ["Time left", "n"]],
        found.moving.map((move) => ({ cells: [
          name(move.from),
          name(move.to),
          [h("progress", { max: Math.max(1, move.bytes_total), value: move.bytes, "aria-label": "copied" }),
            ` ${size(move.bytes)} of ${size(move.bytes_total)}`, move.problem && h("small", null, prose(move.problem))],
          `${size(move.rate)}/s`,
          move.left_s === null ? "?" : span(move.left_s),
        ] }))),
    found.hints.length > 0 &&
      pairTable("Writes awaiting handoff", [["Target"], ["Held by"], ["Writes", "n"], ["Size", "n minor"], ["Oldest", "n"], ["Time left", "n minor"]],
        found.hints.map((kept) => ({ cells: [
          name(kept.target), name(kept.holder), number(kept.hints), size(kept.bytes), span(kept.age_ms / 1000),
          kept.eta_s >= 0 ? span(kept.eta_s) : isDown.has(kept.target) ? "until it is reachable" : "?",
        ] }))),
    found.sync.problems.length > 0 &&
      pairTable("Replicas that may differ", [["Nodes"], ["Reason"], ["Partitions", "n"], ["Last matched", "n"]],
        found.sync.problems.map((pair) => ({ cells: [
          [name(pair.node), " and ", name(pair.peer)], prose(pair.problem), number(pair.partitions),
          pair.equal_s === null ? "not yet" : `${span(pair.equal_s)} ago`,
        ] }))),
    found.waiting.length > 0 &&
      h("details", null, h("summary", null, `The cluster is waiting for ${count(found.waiting.length, "condition")}`), lines(found.waiting)),
    list("Nodes that sent no stats", found.silent),
  ];
}

const lines = (texts, render = prose) => h("ul", null, texts.map((text) => h("li", null, render(text))));

const list = (title, texts) => texts.length > 0 && h("section", null, h("h2", null, title), lines(texts, name));
