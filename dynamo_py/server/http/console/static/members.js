// The Members view: plan a membership change, review the plan, and then commit it.

import { button, confirmed, count, h, name, nodeTables, number, problem, prose, show, size, table, showMessage } from "./dom.js";
import { get, post } from "./node.js";
import { grouped } from "./states.js";

const POLLS_PER_REFRESH = 5;
const NAMED_MAX = 3;

// The kinds of change. `does` describes the effect, `fits` selects the eligible nodes, and `needs`
// is the message to show if no node is eligible. `takesOut` marks the changes to which the status's
// `obstacles` apply (see verdict.py), and completes the sentence "Node a cannot …".
const KINDS = {
  leave: {
    label: "Let a node leave",
    takesOut: "leave the cluster",
    does: (node) => [name(node), " keeps serving while it hands its data over to the other nodes, and stops when the transfer is complete. You can cancel the change until then. The transfer waits for unreachable nodes."],
    fits: (node) => node.membership === "member" && node.state !== "down" && !node.is_down,
    needs: "No member is serving.",
  },
  remove: {
    label: "Remove a dead node",
    takesOut: "be removed",
    does: (node) => [name(node), " is removed permanently, and cannot return with its old data. The other nodes rebuild its partitions from their own replicas. Writes that only this node stored are lost."],
    fits: (node) => node.state === "down",
    needs: "No member is unreachable. To take a running node out of the cluster, let it leave.",
  },
  replace: {
    label: "Replace a dead node",
    takesOut: "be replaced",
    does: (node, other) => [name(node), " is removed permanently, and ", other ? name(other) : "another node", " takes over exactly its partitions, copying them from the other replicas. Writes that only the dead node stored are lost."],
    fits: (node) => node.state === "down",
    needs: "No member is unreachable.",
  },
  join: {
    label: "Let a waiting node join",
    does: (node) => [name(node), " takes its share of the ring, and copies the data from the other nodes while they keep serving. If the node was leaving, it stays in the cluster instead."],
    fits: (node) => node.membership !== "member",
    needs: "No node is waiting to join. New nodes join automatically, unless you start them with --stage.",
  },
  drain: {
    label: "Drain a node before a restart",
    does: (node) => [name(node), " delivers its hints (writes that it holds for other nodes), and redirects clients to the other nodes until you restart it. No partitions move."],
    fits: (node) => node.state === "up" && node.membership === "member",
    needs: "No member is up.",
  },
};

export function members(main, _, { signal, latest }) {
  const chosen = { kind: "leave", node: "", other: "" };
  const planArea = h("div", { class: "plan" });
  const form = h("div", null);
  let turns = 0;
  let plan = null;
  main.replaceChildren(h("div", { class: "members" }, h("h1", { class: "unseen" }, "Members"), form, planArea));

  const drawForm = () => latest.found?.nodes && show(form, changeForm(latest.found, chosen, drawForm, refresh));
  const drawPlan = () => plan && show(planArea, planOf(plan, verdictOn(plan, latest), refresh));
  async function refresh() {
    try {
      plan = await get("plan", null, signal);
      if (!signal.aborted) drawPlan();
    } catch (error) {
      plan = null;
      if (!signal.aborted) show(planArea, problem(error));
    }
  }
  latest.onUpdate = (found) => {
    drawForm();
    drawPlan();
    if (++turns % POLLS_PER_REFRESH === 0 || (plan && !isSamePlan(plan, found))) refresh();
  };
  show(planArea, h("p", { class: "quiet" }, "Fetching data sizes from all nodes…"));
  drawForm();
  refresh();
}

function changeForm({ nodes, obstacles }, chosen, redraw, refresh) {
  const kind = KINDS[chosen.kind];
  const blocked = nodes.filter((node) => kind.fits(node) && kind.takesOut && Object.hasOwn(obstacles, node.name));
  const fitting = nodes.filter((node) => kind.fits(node) && !blocked.includes(node));
  if (!fitting.some((node) => node.name === chosen.node)) chosen.node = fitting[0]?.name ?? "";
  const others = nodes.filter((node) => node.state !== "down" && node.name !== chosen.node);
  if (!others.some((node) => node.name === chosen.other)) chosen.other = others[0]?.name ?? "";
  const choose = (field) => (event) => {
    chosen[field] = event.currentTarget.value;
    redraw();
  };
  const options = (from, value) => from.map((node) =>
    h("option", { value: node.name, selected: node.name === value }, node.name));
  const field = (id, label, select) => [h("label", { for: id }, label), h("select", { id, onchange: choose(id) }, select)];
  return h("form", { class: "change", onsubmit: (event) => event.preventDefault() },
    h("h2", null, "Change the membership"),
    field("kind", "Action", Object.entries(KINDS).map(([id, { label }]) =>
      h("option", { value: id, selected: id === chosen.kind }, label))),
    fitting.length > 0 && field("node", "Node", options(fitting, chosen.node)),
    chosen.kind === "replace" && fitting.length > 0 && field("other", "Replacement", options(others, chosen.other)),
    fitting.length > 0
      ? [h("p", null, kind.does(chosen.node, chosen.other)),
        chosen.kind === "drain"
          ? button("Drain…", (event) => drain(event.currentTarget, chosen.node))
          : button("Add to the plan", (event) => stage(event.currentTarget, chosen, refresh), "primary"),
        h("p", { class: "quiet" }, chosen.kind === "drain"
          ? "The request is rejected if too few nodes would be left to serve clients."
          : "No data moves yet. The plan first shows which data would move, and whether the change is safe.")]
      : !blocked.length && h("p", { class: "quiet" }, kind.needs),
    [...grouped(blocked, (node) => obstacles[node.name])].map(([reason, some]) =>
      h("p", { class: "quiet" }, namesOf(some), ` cannot ${kind.takesOut}, because ${reason}.`)));
}

// Lists nodes for a sentence, such as "a, b and c" or "a, b, c and 2 more".
function namesOf(nodes) {
  const parts = nodes.slice(0, NAMED_MAX).map((node) => name(node.name));
  if (nodes.length > NAMED_MAX) parts.push(`${number(nodes.length - NAMED_MAX)} more`);
  const separator = (i) => (i < parts.length - 1 ? ", " : " and ");
  return h("span", null, nodes.length > 1 ? "Nodes " : "Node ", ...parts.flatMap((part, i) => (i ? [separator(i), part] : [part])));
}

async function stage(pressed, { kind, node, other }, refresh) {
  if (kind === "remove" || kind === "replace") {
    const loss = await get("loss", { kind, node });
    const share = (part) => `${Math.max(1, Math.round(100 * part))} %`;
    const lost = [
      loss.gone && `${share(loss.gone)} of the keys would be lost, because all their replicas are on unreachable nodes`,
      loss.newest && `${share(loss.newest)} of the keys may lose their most recent writes`,
    ].filter(Boolean);
    if (lost.length && !(await confirmed(`Plan to ${kind} ${node}?`, `${lost.join("; ")}.`, "Add to the plan"))) return;
  }
  await post("stage", null, { kind, node, other: kind === "replace" ? other : "" });
  await refresh();
  document.querySelector(".plan h2")?.scrollIntoView({ block: "nearest" });
}

async function drain(pressed, node) {
  const asked = `Its clients will switch to the other nodes. It will serve again after you restart it.`;
  if (!(await confirmed(`Drain ${node}?`, asked, "Drain"))) return;
  for (;;) {
    const { delivering, left } = await post("drain", { node });
    if (!delivering) {
      const kept = left.map((hints) => `${count(hints.hints, "write")} for ${hints.target} will stay on its disk`).join("; ");
      return showMessage(pressed, `${node} can be stopped.${kept && ` ${kept}.`}`, "done");
    }
    showMessage(pressed, `${node} is delivering ${count(delivering, "write")}…`, "done");
  }
}

const isSamePlan = (plan, found) => plan.staged.join() === found?.staged?.join();

// Returns the tone and the text of the advice on a plan. The reason to wait comes with the status that
// the banner shows (see verdict.py), so a plan is never called safe without a current status.
function verdictOn(plan, { found, isStale }) {
  if (plan.problem) return ["danger", ["This change is not safe right now: ", prose(plan.problem), "."]];
  if (isStale || !isSamePlan(plan, found)) return ["busy", "Checking whether this change is safe…"];
  if (found.reason_to_wait) return ["warning", ["Wait before you commit the plan, because ", prose(found.reason_to_wait), "."]];
  return ["good", "This change is safe right now: no key will lose an existing replica."];
}

function planOf(plan, [tone, verdict], refresh) {
  const isPlanned = plan.staged.length > 0;
  if (!isPlanned && !plan.moves.length)
    return h("section", null, h("h2", null, "Plan"), h("p", { class: "quiet" }, "No changes are planned, and no data needs to move."));
  const sum = `${count(plan.copies, "partition replica")} to copy: ${size(plan.bytes)}${plan.unsized ? ` and ${count(plan.unsized, "replica")} of unknown size` : ""}`;
  return h("section", null,
    h("h2", null, isPlanned ? "Planned, not started" : "In progress"),
    isPlanned && h("ul", null, plan.staged.map((change) => h("li", null, name(change)))),
    isPlanned && h("p", { class: `verdict ${tone}` }, verdict),
    h("p", null, `${sum}. `, plan.replicas > 1 && `Afterwards, ${number(plan.spread)} of ${count(plan.partitions, "partition")} will have their ${plan.replicas} replicas in different zones.`),
    isPlanned && h("div", { class: "acts" },
      button(`Commit and move ${size(plan.bytes)}`, async () => {
        // The node itself rejects a plan that has a problem.
        if (tone === "good" || plan.problem || (await confirmed("Commit the plan anyway?", verdict, "Commit"))) await act("commit", refresh);
      }, tone === "good" ? "primary" : ""),
      button("Discard the plan", async () => {
        if (await confirmed("Discard the plan?", "Nodes that are waiting to join will be rejected, and will stop.", "Discard")) await act("clear", refresh);
      })),
    plan.silent.length > 0 && h("p", { class: "quiet" }, "These nodes did not respond, so their sizes are unknown: ", plan.silent.map((silent, i) => [i ? ", " : "", name(silent)])),
    nodeTables(plan.nodes, (all) => all.filter((node) => node.membership !== node.membership_after), (others) => count(others, "other member"), membersTable),
    plan.moves.length > 0 && nodeTables(plan.moves, () => [], (moves) => `Data to move between ${count(moves, "pair")} of nodes`, movesTable));
}

const membersTable = (nodes) =>
  table("Members before and after", [["Node"], ["Membership"], ["Partitions", "n"], ["Stored", "n minor"]], nodes.map((node) => ({ cells: [
    name(node.name), change(node.membership, node.membership_after), change(number(node.tokens), number(node.tokens_after)),
    change(size(node.bytes), size(node.bytes_after))] })));

const movesTable = (moves) =>
  table("Data to move", [["From"], ["To"], ["Partitions", "n"], ["Size", "n"]], moves.map((move) => ({ cells: [
    name(move.from || "none"), name(move.to), number(move.tokens), size(move.bytes)] })));

const change = (before, after) => (before === after ? before : [before, " → ", h("b", null, after)]);

async function act(what, refresh) {
  await post(what);
  await refresh();
}
