// The Locks view: lists the locks that are held, with their holders and remaining time.

import { h, keyLink, name, span, table, typed } from "./dom.js";
import { filterField, paged } from "./lists.js";
import { get, repeat } from "./node.js";

const BUCKET = "strong/locks";
// Each refresh reads every partition.
const EVERY_MS = 5000;

export function locks(main, _, { signal }) {
  const field = filterField("", () => list.restart());
  const list = paged({
    signal,
    noun: ["lock"],
    none: () => (field.value ? "No lock with this prefix is held." : "No lock is held. Programs take locks with store.lock() or dyn-cli lock."),
    render: lockTable,
    load: (cursor) => get("rows", { bucket: BUCKET, prefix: typed(field.value), cursor }, signal),
  });
  main.replaceChildren(h("h1", null, "Locks"),
    h("form", { class: "find", role: "search", onsubmit: (event) => event.preventDefault() },
      h("label", { for: "find" }, "Lock"), field, h("small", null, "Type a prefix to filter the list.")),
    list.element);
  repeat(list.refresh, EVERY_MS, signal).catch(console.error);
}

const lockTable = (rows) =>
  h("div", { class: "rows" }, table("Locks and their holders", [["Lock"], ["Holder"], ["Lease"], ["Taken or renewed", "n minor"]],
    rows.toSorted((a, b) => (a.key < b.key ? -1 : 1)).map(({ key, lock, age_s }) => ({ cells: [
      keyLink(BUCKET, key),
      lock ? name(lock.holder) : h("span", { class: "quiet" }, "This value is not a lock."),
      lock && lease(lock),
      lock && `${span(age_s)} ago`,
    ] }))));

export const lease = ({ left_s, ttl_s }) => (left_s > 0
  ? h("span", { class: "lease" }, h("progress", { value: left_s, max: ttl_s, "aria-hidden": "true" }),
    h("span", { class: "whole" }, `${span(Math.ceil(left_s))} of ${span(ttl_s)} left`))
  : [h("span", { class: "verdict warning" }, `expired ${span(-left_s)} ago`), h("small", null, " The next client can take it.")]);
