// Shows a bucket's properties, and lets its admins change them.

import { confirmed, h, name, problem, readOnlyNote, runAction, showMessage, span } from "./dom.js";
import { get, put } from "./node.js";

// Each property with its label, the behaviour if it is unset, and its explanation.
const VALUES = [
  ["codec", "Codec", "bytes", "The format in which clients encode values."],
  ["resolver", "Resolver", "keep siblings", "The method that merges concurrent writes."],
  ["ttl", "TTL in seconds", "never expire", "The time after which a written value expires."],
  ["index", "Indexes", "none", "The fields that you can find keys by, separated by commas."],
];
const QUORUMS = [
  ["r", "R", "quorum", "Replicas that must reply to a read."],
  ["pr", "PR", "none", "Primaries that must reply to a read."],
  ["w", "W", "quorum", "Replicas that must acknowledge a write."],
  ["dw", "DW", "none", "Replicas that must sync a write to disk."],
  ["pw", "PW", "none", "Primaries that must acknowledge a write."],
];
const CONSEQUENCES = {
  codec: "Existing values are not converted, so clients may fail to read them.",
  resolver: "This changes how concurrent writes are merged. With last_write_wins, all but the newest are lost.",
  ttl: "This applies to future writes. Existing values keep their expiry times.",
  index: "New indexes are built in the background, and queries of removed indexes fail.",
};

export function properties(content, bucket, signal) {
  get("properties", { bucket }, signal).then(
    (found) => content.replaceChildren(form(content, bucket, found)),
    (error) => signal.aborted || content.replaceChildren(problem(error)));
}

function form(content, bucket, found) {
  const save = h("button", { class: "primary", id: "save" }, "Save…");
  const section = (title, list) => h("section", null, h("h2", null, title), list.map((each) => property(each, found)));
  const element = h("form", { class: "properties", onsubmit: (event) => {
    event.preventDefault();
    runAction(save, submit);
  } },
    found.read_only && readOnlyNote(found.read_only),
    h("div", { class: "columns" },
      section("Values", VALUES.filter(([key]) => key !== "resolver" || !found.is_strong)),
      found.is_strong
        ? h("section", null, h("h2", null, "Consistency"),
          h("p", null, "This bucket is strong. A majority of a key's replicas decides each read and write, so it has no quorums and no resolver."))
        : section("Quorums", QUORUMS)),
    !found.read_only && h("div", { class: "acts" }, save));

  async function submit() {
    // Only changed fields are sent, so that another admin's changes to other fields are kept.
    const changes = [...new FormData(element)].map(([key, text]) => [key, text.trim()]).filter(([key, text]) => text !== found.own[key].trim());
    if (changes.length === 0) return showMessage(save, "You have not changed any property.", "done");
    const described = changes.map(([key, text]) => h("span", { class: "changed" },
      `${key}: `, name(found.own[key] || "unset"), " → ", h("b", null, name(text || "unset")), h("small", null, CONSEQUENCES[key])));
    if (!(await confirmed(["Change ", name(bucket), "?"], described, "Change"))) return;
    content.replaceChildren(form(content, bucket, await put("properties", { bucket }, { changes: Object.fromEntries(changes) })));
    const fresh = content.querySelector("#save");
    showMessage(fresh, "Saved the properties.", "done");
    fresh.focus();
  }
  return element;
}

function property([key, label, usual, about], found) {
  const own = found.own[key];
  const inherited = key === "index" ? "" : found.inherited[key];
  const unset = inherited ? `${inherited} (from ${found.type})` : `${usual} (default)`;
  const attributes = { id: key, name: key, "aria-describedby": `${key}-about` };
  const choices = found.choices[key] && [...new Set([...found.choices[key], own])].filter(Boolean);
  const seconds = key === "ttl" && Number(own || inherited);
  const field = found.read_only ? h("output", { ...attributes, class: own ? null : "quiet" }, name(own || unset))
    : choices ? h("select", attributes, h("option", { value: "" }, unset), choices.map((each) => h("option", { selected: each === own }, each)))
      : h("input", { ...attributes, type: "text", inputmode: key === "ttl" && "decimal", autocomplete: "off", spellcheck: "false", value: own, placeholder: unset });
  return h("div", { class: "property" }, h("label", { for: key }, label), field,
    h("small", { id: `${key}-about` }, about, seconds >= 90 && [" It is now ", h("span", { class: "whole" }, span(seconds)), "."]));
}
