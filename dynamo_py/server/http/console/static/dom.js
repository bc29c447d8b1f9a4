// Helpers that build DOM elements and format text. Stored data is always inserted as text, never as
// markup.

const SVG = "http://www.w3.org/2000/svg";
const HANDLERS = ["onclick", "oninput", "onchange", "onsubmit", "onmouseenter", "onmouseleave"];

// Creates an element with attributes, event handlers (such as "onclick") and children.
export function h(tag, attributes, ...children) {
  const element = tag.startsWith("svg:")
    ? document.createElementNS(SVG, tag.slice(4))
    : document.createElement(tag);
  for (const [name, value] of Object.entries(attributes ?? {})) {
    if (HANDLERS.includes(name)) element[name] = value;
    else if (value !== null && value !== undefined && value !== false)
      element.setAttribute(name, value === true ? "" : value);
  }
  const shown = children.flat(Infinity).filter((child) => child || child === 0);
  element.append(...shown);
  return element;
}

// Updates `old` to match `fresh`, changing only the parts that differ. This preserves the focus,
// the selection, the scroll position, typed text and expanded sections.
export function morph(old, fresh) {
  if (old.nodeName !== fresh.nodeName || old.id !== fresh.id) {
    old.replaceWith(fresh);
    return;
  }
  if (old.nodeType === Node.TEXT_NODE) {
    if (old.data !== fresh.data) old.data = fresh.data;
    return;
  }
  for (const { name } of [...old.attributes])
    if (!fresh.hasAttribute(name) && name !== "open") old.removeAttribute(name);
  for (const { name, value } of fresh.attributes)
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  for (const name of HANDLERS) old[name] = fresh[name];
  const before = [...old.childNodes];
  const after = [...fresh.childNodes];
  after.forEach((child, i) => (i < before.length ? morph(before[i], child) : old.append(child)));
  before.slice(after.length).forEach((child) => child.remove());
  if (old.nodeName === "SELECT") old.value = fresh.value;
}

// Shows `content` as the only child of `root`.
export function show(root, content) {
  if (root.childNodes.length === 1) morph(root.firstChild, content);
  else root.replaceChildren(content);
}

// --- user data ---------------------------------------------------------------------------------

// Characters that are invisible or that change the text direction. The zero-width joiner is not
// included, because emoji use it.
const ODD = /[\u0000-\u001f\u007f-\u00a0\u00ad\u061c\u200b\u200c\u200e\u200f\u2028-\u202f\u2060-\u206f\ufeff]|^ +| +$/g;
const SHORT = { "\n": "\\n", "\r": "\\r", "\t": "\\t" };

function escape(odd) {
  if (odd[0] === " ") return "␣".repeat(odd.length);
  return SHORT[odd] ?? `\\u${odd.codePointAt(0).toString(16).padStart(4, "0")}`;
}

function withEscapes(text, isShown = () => true) {
  const parts = [];
  let end = 0;
  for (const { 0: odd, index } of text.matchAll(ODD)) {
    if (!isShown(odd)) continue;
    parts.push(text.slice(end, index), h("span", { class: "odd" }, escape(odd)));
    end = index + odd.length;
  }
  return [parts, text.slice(end)];
}

// Renders a name or key on one line, isolated from the direction of the surrounding text.
export const name = (text) => h("bdi", { class: "name" }, withEscapes(text));

const words = (text) => withEscapes(text, (odd) => odd[0] !== " " && odd !== "\n");
const code = (text) => h("code", null, words(text));

// Renders a message from the node. `render` is called for each part between backticks.
export const prose = (text, render = code) =>
  h("bdi", { class: "name" }, text.split(/`([^`]+)`/).map((part, i) => (i % 2 ? render(part) : words(part))));

// The words in a remedy's commands that the reader has to replace.
const PLACEHOLDER = /(?<=[ =:])(NEW|NEW_DIR|DATA_DIR|DIR|NODE|MACHINE|ID|PID|KEY|SECONDS|HOST|PORT)(?=[ :/]|$)/;

// Renders a finding's remedy, in which the node has escaped all names (see markup.py). A command that
// is ready to run has a button that copies it. Other code, such as an option, has none.
export const advice = (text) =>
  prose(text, (part) => (PLACEHOLDER.test(part) ? template(part) : /^[a-z][a-z-]* \S/.test(part) ? command(part) : code(part)));

const command = (text) =>
  h("span", { class: "command" }, code(text),
    h("button", { type: "button", class: "small", "aria-label": `Copy ${text}`, onclick: (event) => copy(event.currentTarget, text) }, "Copy"));

const template = (text) =>
  h("code", { class: "template", title: "Replace the marked words before you run this command" },
    text.split(PLACEHOLDER).map((part, i) => (i % 2 ? h("var", null, `‹${part}›`) : words(part))));

async function copy(pressed, text) {
  getSelection().selectAllChildren(pressed.previousSibling);
  // Browsers offer `navigator.clipboard` only over HTTPS and on localhost.
  const isCopied = await navigator.clipboard?.writeText(text).then(() => true, () => false) || document.execCommand("copy");
  pressed.textContent = isCopied ? "Copied" : "Press Ctrl+C";
}

// Decodes the escape sequences that `name` displays. Users need them because an input field cannot
// contain line breaks. A literal backslash before n, r, t or u must be typed twice.
export const typed = (text) =>
  text.replace(/\\(?:\\|([nrt])|u([0-9a-fA-F]{4}))/g, (_, letter, code) =>
    letter ? { n: "\n", r: "\r", t: "\t" }[letter] : code ? String.fromCharCode(parseInt(code, 16)) : "\\");

// Decodes a key for display. The node percent-encodes keys, because they can contain any bytes.
export function keyText(key) {
  try {
    return decodeURIComponent(key);
  } catch {
    return key;
  }
}

export const bucketPath = (bucket) => `#/data/${encodeURIComponent(bucket)}`;

// `group` must already be percent-encoded, like a key.
export const groupPath = (bucket, group) => `${bucketPath(bucket)}/${group}/`;

export const isSorted = (bucket) => /^(strong\/)?sorted\//.test(bucket);

export const keyLink = (bucket, key) =>
  h("a", { href: `${bucketPath(bucket)}/${key}` }, name(keyText(key)));

// --- numbers -----------------------------------------------------------------------------------

const UNITS = ["B", "KiB", "MiB", "GiB", "TiB", "PiB"];

export const number = (value) => Math.round(value).toLocaleString("en");

export function size(bytes) {
  if (bytes === null || bytes < 0) return "?";
  let unit = 0;
  for (; bytes >= 1024 && unit < UNITS.length - 1; unit++) bytes /= 1024;
  return `${bytes < 10 && unit ? bytes.toFixed(1) : Math.round(bytes)} ${UNITS[unit]}`;
}

export function span(seconds) {
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  if (seconds < 129600) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / 86400)} d`;
}

export const expiry = (seconds) => seconds > 0 && `expires in ${span(seconds)}`;

export function latency(us) {
  if (us === null) return "–";
  if (us < 9950) return `${(us / 1000).toFixed(us < 995 ? 2 : 1)} ms`;
  return us < 999500 ? `${Math.round(us / 1000)} ms` : `${(us / 1e6).toFixed(1)} s`;
}

export function rate(perSecond) {
  if (perSecond === null) return "–";
  return perSecond < 9.95 && perSecond >= 0.05 ? perSecond.toFixed(1) : number(perSecond);
}

export const count = (value, noun, plural = `${noun}s`) =>
  `${number(value)} ${value === 1 ? noun : plural}`;

// --- components --------------------------------------------------------------------------------

export const trail = (...steps) =>
  h("nav", { class: "trail", "aria-label": "Breadcrumb" },
    h("a", { href: "#/data" }, "Buckets"), steps.filter(Boolean).map((step) => [" › ", step]));

export const problem = (error) => h("p", { class: "told problem" }, prose(error.message));

// Explains why a page has no controls for making changes.
export const readOnlyNote = (reason) => h("p", { class: "told note" }, h("b", null, "Read-only: "), prose(reason), ".");

// Renders a metric with its unit and a note about its normal value.
export const figure = (label, value, unit, normal, tone) =>
  h("div", { class: tone ? `figure ${tone}` : "figure" },
    h("dt", null, label),
    h("dd", null, h("b", null, value), unit && ` ${unit}`),
    h("dd", { class: "normal" }, normal));

export const figures = (...shown) => h("dl", { class: "figures" }, shown);

// Renders a table. Each column is [title, class]. The class "n" marks a numeric column, and "minor"
// marks a column that is hidden on phones.
export const table = (caption, columns, rows) =>
  h("div", { class: "table" },
    h("table", null,
      h("caption", null, caption),
      h("thead", null, h("tr", null, columns.map(([title, kind]) =>
        h("th", { scope: "col", class: kind }, title)))),
      h("tbody", null, rows.map(({ cells, ...attributes }) =>
        h("tr", attributes, cells.map((cell, i) =>
          h(i ? "td" : "th", { scope: i ? null : "row", class: columns[i][1] }, cell)))))));

// The largest cluster whose tables list every node (`LISTED_MAX` in condensing.py).
export const LISTED_MAX = 16;

// Renders `nodes` with `tableOf`. In a large cluster, it shows only the nodes that `choose` returns,
// and folds the others away under the label that `describe` returns for their number.
export function nodeTables(nodes, choose, describe, tableOf) {
  if (nodes.length <= LISTED_MAX) return tableOf(nodes);
  const chosen = new Set(choose(nodes));
  const others = nodes.filter((node) => !chosen.has(node));
  return [
    h("div", null, chosen.size > 0 && tableOf([...chosen])),
    others.length > 0 && h("details", { class: "others" }, h("summary", null, describe(others.length)), tableOf(others)),
  ];
}

// Calls `action` while the button `pressed` is disabled, and shows any error next to the button.
export async function runAction(pressed, action) {
  pressed.disabled = true;
  try {
    await action();
  } catch (error) {
    showMessage(pressed, error.message);
  } finally {
    pressed.disabled = false;
  }
}

// Renders a button that calls `action` with the click event. `description` is a label for users of
// screen readers, who cannot see the button's surroundings.
export const button = (label, action, kind, description, id) =>
  h("button", { type: "button", class: kind, id, "aria-label": description, title: description,
    onclick: (event) => runAction(event.currentTarget, () => action(event)) }, label);

// Renders a one-line form. The button or the Enter key calls `action` with the first field's value.
export const line = (fields, label, action) => {
  const first = [fields].flat()[0];
  const send = h("button", null, label);
  return h("form", { class: "line", onsubmit: (event) => {
    event.preventDefault();
    runAction(send, () => action(first.value));
  } }, fields, send);
};

// Shows an error or success message after `element`.
export function showMessage(element, text, kind = "problem") {
  const anchor = element.closest("form, .acts") ?? element;
  const next = anchor.nextElementSibling;
  if (next?.classList.contains("told")) next.remove();
  anchor.after(h("p", { class: `told ${kind}`, role: "alert" }, prose(text)));
}

// Opens a confirmation dialog, and resolves to true if the user confirms.
export function confirmed(title, text, act) {
  const dialog = document.getElementById("dialog");
  return new Promise((resolve) => {
    dialog.replaceChildren(
      h("form", { method: "dialog" },
        h("h2", { id: "dialog-title" }, title),
        h("p", null, text),
        h("div", { class: "acts" },
          h("button", { value: "", autofocus: true }, "Cancel"),
          h("button", { value: "yes", class: "danger" }, act))));
    dialog.returnValue = "";
    dialog.onclose = () => resolve(dialog.returnValue === "yes");
    dialog.showModal();
  });
}
