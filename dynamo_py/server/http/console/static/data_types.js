// Shows counters, sets and maps (CRDTs), with controls to edit each element. Concurrent edits are
// merged.

import { button, confirmed, count, h, line, name } from "./dom.js";

const SAFE = Number.MAX_SAFE_INTEGER;
const number = (id, label) =>
  h("input", { id, type: "number", required: true, step: "1", min: -SAFE, max: SAFE, value: "1", "aria-label": label });
const text = (id, label, value = "", more = { required: true }) =>
  h("input", { id, type: "text", autocomplete: "off", spellcheck: "false", dir: "auto", value, placeholder: label, "aria-label": label, ...more });

// Renders a value with the forms that edit it. `send(step, done, id)` applies a change, shows the
// message `done`, and focuses the element `id` in the refreshed view. `path` is the path of a field
// within a map. Without `send`, the value is read-only.
export function parts(part, send, path = []) {
  const id = `part/${path.map(encodeURIComponent).join("/")}`;
  const act = send && ((step, done, focus = id) => send({ field: path, ...step }, done, focus));
  return RENDERERS[part.type](part, act, id, send, path);
}

const RENDERERS = {
  counter: (part, act, id) => h("div", { class: "part" },
    h("output", { class: "amount" }, part.text),
    act && line(number(id, "Amount to add (negative to subtract)"), "Add",
      (amount) => act({ amount: Number(amount) }, "Added"))),

  set: (part, act, id) => h("div", { class: "part" },
    part.members.length > 0 && h("ul", { class: "set" }, part.members.map((each) => h("li", null, name(each.text),
      act && button("×", () => act({ remove: each.id }, "Removed"), "small", `Remove ${each.text}`)))),
    part.total > part.members.length &&
      h("p", { class: "quiet" }, `Showing the first ${part.members.length} of ${count(part.total, "member")}.`),
    act && line(text(id, "New member"), "Add", (add) => act({ add }, "Added"))),

  register: (part, act, id) => h("div", { class: "part" }, act && part.is_text
    ? line(text(id, "Text", part.text), "Set", (assign) => act({ assign }, "Set"))
    : name(part.text)),

  flag: (part, act, id) => h("div", { class: "part" }, part.is_set ? "yes" : "no",
    act && button(part.is_set ? "Unset" : "Set", () => act({ flag: !part.is_set }, part.is_set ? "Unset" : "Set"), null, null, id)),

  map: (part, act, id, send, path) => h("div", { class: "part map" },
    part.fields.length > 0 && h("ul", { class: "fields" }, part.fields.map((each) => field(each, send, [...path, each.name], id))),
    send && newField(send, path, id)),
};

function field(part, send, path, parentId) {
  const drop = async () => {
    if (await confirmed(`Remove ${part.name}?`, "This removes the field and the contents shown here. Concurrent changes by other clients are kept.", "Remove"))
      await send({ field: path, drop: true }, "Removed", parentId);
  };
  return h("li", null,
    h("div", { class: "about" }, name(part.name), h("small", null, part.type)),
    parts(part, send, path),
    send && button("×", drop, "small", `Remove ${part.name}`));
}

// The operation that creates a new field of each type. A map has no such operation, because it
// exists as soon as it contains a field.
const INITIAL_CHANGE = {
  counter: (value) => {
    if (!Number.isSafeInteger(Number(value))) throw new Error(`A counter starts at a whole number from -${SAFE} to ${SAFE}.`);
    return { amount: Number(value) };
  },
  set: (value) => ({ add: value }),
  register: (value) => ({ assign: value }),
  flag: () => ({ flag: true }),
};

function newField(send, path, id) {
  const value = text(null, "Value", "", {});
  const type = h("select", { "aria-label": "Type of the new field", onchange: () => { value.disabled = type.value === "flag"; } },
    Object.keys(INITIAL_CHANGE).map((each) => h("option", null, each)));
  return line([text(id, "New field"), type, value], "Add field", (fieldName) =>
    send({ field: [...path, fieldName], ...INITIAL_CHANGE[type.value](value.value) }, "Added", id));
}
