// Finds a bucket's keys by an indexed field. The node parses the values, as it does for its HTTP API.

import { bucketPath, h, problem, typed } from "./dom.js";
import { orderField, paged, remember, valueTable } from "./lists.js";
import { get } from "./node.js";

// The time after which the node reports that an index is still being built.
const TIMEOUT_MS = 15_000;
// Each kind of query, with its label and the parameters that the user types.
const MATCHES = {
  equal: ["equals", ["value"]],
  range: ["is in a range", ["from", "to"]],
  prefix: ["starts with", ["prefix"]],
};
const LABELS = { value: "Value", from: "From", to: "To", prefix: "Prefix" };

export function find(content, bucket, signal, query) {
  get("properties", { bucket }, signal).then(
    ({ indexes }) => content.replaceChildren(indexes.length ? search(bucket, indexes, query, signal)
      : h("p", null, "This bucket has no indexes. To find keys by a field, add it to the bucket's ",
        h("a", { href: `${bucketPath(bucket)}?tab=properties` }, "properties"), ".")),
    (error) => signal.aborted || content.replaceChildren(problem(error)));
}

function search(bucket, indexes, query, signal) {
  const select = (id, options) => h("select", { id, onchange: arrange },
    options.map(([value, label]) => h("option", { value, selected: query.get(id) === value }, label)));
  const labelled = (label, control) => h("div", { class: control.localName }, h("label", { for: control.id }, label), control);
  const field = select("field", indexes.map((index) => [index.name, index.name]));
  const match = select("match", Object.entries(MATCHES).map(([key, [label]]) => [key, label]));
  const order = orderField(query, () => form.requestSubmit());
  const inputs = Object.keys(LABELS).map((id) =>
    h("input", { id, type: "text", autocomplete: "off", spellcheck: "false", dir: "auto", placeholder: "any", value: query.get(id) }));
  const hint = h("small", null);
  const form = h("form", { class: "query", role: "search", onsubmit: (event) => {
    event.preventDefault();
    submit();
  } }, labelled("Index", field), labelled("Condition", match), inputs.map((input) => labelled(LABELS[input.id], input)),
    labelled("Order", order), h("button", { class: "primary" }, "Find"), hint);

  let asked;
  let warning;
  const list = paged({
    signal,
    noun: ["match", "matches"],
    none: () => (warning ? `No key matches: ${warning}.` : "No key matches."),
    render: (rows) => valueTable("Matching keys and their values", bucket, rows),
    load: async (cursor) => {
      const page = await get("find", { bucket, ...asked, cursor, timeout: TIMEOUT_MS }, signal);
      ({ warning } = page);
      return page;
    },
  });

  // Shows the fields and the hint that suit the selected index and condition.
  function arrange() {
    const { fields } = indexes[field.selectedIndex];
    // In a compound index, a prefix applies to the field that follows the given values.
    const shown = [...MATCHES[match.value][1], fields.length > 1 && match.value === "prefix" && "value"];
    for (const input of inputs) input.parentElement.hidden = !shown.includes(input.id);
    hint.textContent = hintFor(fields, match.value);
  }

  function submit() {
    const given = inputs.filter((input) => input.value && !input.parentElement.hidden);
    const choices = { field: field.value, reverse: order.value };
    remember(bucketPath(bucket), { tab: "find", match: match.value, ...choices, ...Object.fromEntries(given.map((input) => [input.id, input.value])) });
    // JSON has its own escape sequences.
    const text = ({ id, value }) => (id !== "prefix" && /^["[]/.test(value) ? value : typed(value));
    asked = { ...choices, ...Object.fromEntries(given.map((input) => [input.id, text(input)])) };
    list.restart();
  }

  arrange();
  // A bookmark may name an index that has been removed. The form then shows a different index.
  if (query.get("field") === field.value) submit();
  else if (query.has("field")) list.element.append(problem(new Error(`This bucket has no index ${query.get("field")}.`)));
  return h("div", null, form, list.element);
}

function hintFor(fields, match) {
  if (fields.length > 1) {
    const values = `Type a value of ${fields[0]}, or the values of the leading fields as a JSON array, such as ["new", 5].`;
    return match === "prefix" ? `${values} The prefix applies to the next field.` : values;
  }
  if (match === "prefix") return "This finds texts that start with the prefix. Upper and lower case differ.";
  const values = 'Type a text, a number, a time such as 2027-01-05T12:00:00Z, true or false. Quotes force a text, as in "42".';
  return match === "range" ? `${values} Both ends are included.` : values;
}
