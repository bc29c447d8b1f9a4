// The states of members, as the tables and the ring show them. Each has a mark, so that no state
// depends on its colour alone.

import { h } from "./dom.js";

export const MARKS = { good: "●", busy: "◐", warning: "▲", danger: "■" };

// Returns a label for a member's state, and the urgency of that state (`Tone` in summary.py).
export function stateOf(node) {
  if (node.is_down) return ["unreachable", "danger"];
  if (node.disk_full) return ["disk full", "danger"];
  if (node.is_damaged) return ["damaged", "danger"];
  if (node.state === "suspect" || node.state === "down") return ["not responding", "warning"];
  if (node.state === "drained") return ["drained", "warning"];
  if (node.ahead_ms) return ["clock skew", "warning"];
  if (node.membership === "joining") return ["staged", "busy"];
  if (node.membership === "leaving") return ["leaving", "busy"];
  if (node.starting) return ["starting", "busy"];
  if (node.incomplete > 0) return ["bootstrapping", "busy"];
  return ["up", "good"];
}

// Returns the word for the state that the failure detector reports.
export const detectedState = ({ state }) => ({ down: "unreachable", suspect: "not responding" })[state] ?? state;

export const marked = (word, tone) =>
  h("span", { class: `state ${tone}` }, h("span", { "aria-hidden": "true" }, MARKS[tone]), " ", word);

export const stateMark = (node) => marked(...stateOf(node));

// Groups `items` by the result of `keyOf`, in the order of their first appearance.
export function grouped(items, keyOf) {
  const groups = new Map();
  for (const item of items) groups.get(keyOf(item))?.push(item) ?? groups.set(keyOf(item), [item]);
  return groups;
}
