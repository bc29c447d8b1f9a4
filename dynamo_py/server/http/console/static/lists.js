// Paginated lists of names, and paginated tables of keys with their values.

import { button, count, expiry, h, keyLink, number, problem, show, span, table, typed } from "./dom.js";

const ROWS_PER_PAGE = 50;
const NAMES_PER_PAGE = 100;
const NO_NAMES = { names: [], next: "" };

// Replaces the lines of a list, but keeps each unchanged line, so that focus and clicks are not lost.
function replaceLines(list, lines) {
  const kept = new Set(lines.map((line) => line.innerHTML));
  for (const line of [...list.children]) if (!kept.has(line.innerHTML)) line.remove();
  lines.forEach((line, i) => {
    if (!line.isEqualNode(list.children[i])) list.insertBefore(line, list.children[i] ?? null);
  });
  while (list.children.length > lines.length) list.lastChild.remove();
}

// Shows a paginated list with a prefix filter. `load(prefix, cursor)` returns one page.
// `live(refresh)`, if given, returns a `follower` that keeps the list up to date.
export function browse(main, { head, label, hint, load, item, none, onEnter, live, signal }) {
  const found = h("ul", { class: "names" });
  const foot = h("div", { class: "foot", role: "status" });
  let turn = 0;
  let loading = null;
  let filter = "";
  let wanted = NAMES_PER_PAGE;
  let shown = NO_NAMES;

  // Reads pages until the list has the wanted length. The node may answer with a partial page, which
  // is requested again and then replaced, because further names can belong anywhere in it.
  async function read(from, mine, onPage) {
    let { names, next } = from;
    for (;;) {
      const page = await load(filter, next);
      if (mine !== turn || signal.aborted) return null;
      const visible = [...names, ...page.names];
      if (!page.isPartial) [names, next] = [visible, page.next];
      const state = { names, next, visible, page, isEnough: next === null || names.length >= wanted };
      onPage?.(state);
      if (state.isEnough) return state;
    }
  }

  const showMore = button("Show more", () => {
    wanted = shown.names.length + NAMES_PER_PAGE;
    const mine = ++turn;
    loading = read(shown, mine, draw).catch((error) => {
      if (mine === turn) draw({ ...shown, isEnough: true }); // The error is shown next to this button.
      throw error;
    });
    return loading;
  });
  function draw(state) {
    const { next, visible, page, isEnough } = shown = state;
    replaceLines(found, visible.map(item));
    const text = next !== null ? `Scanned ${Math.round(100 * page.looked)} % of the ring`
      : visible.length ? `${number(visible.length)} in total` : none(filter, page);
    const content = isEnough && next !== null ? showMore : h("p", { class: "quiet" }, text);
    if (!content.isEqualNode(foot.firstChild)) foot.replaceChildren(content);
  }

  // Reads the visible names again. It starts over if the user changes the list in the meantime.
  async function refresh() {
    const mine = turn;
    await Promise.allSettled([loading]);
    const state = await read(NO_NAMES, mine);
    if (state) draw(state);
    else if (!signal.aborted) await refresh();
  }
  const follow = live?.(refresh);

  const restart = (prefix) => {
    found.replaceChildren();
    foot.replaceChildren();
    turn += 1;
    filter = prefix;
    wanted = NAMES_PER_PAGE;
    follow?.(encodeURIComponent(prefix.toWellFormed()));
    loading = read(NO_NAMES, turn, draw).catch((error) => {
      if (!signal.aborted) foot.replaceChildren(problem(error));
    });
  };
  const field = filterField("", () => restart(typed(field.value)));
  main.replaceChildren(h("div", { class: "browse" }, head,
    h("form", { class: "find", role: "search", onsubmit: (event) => {
      event.preventDefault();
      if (field.value) onEnter(typed(field.value));
    } }, h("label", { for: "find" }, label), field, h("button", null, "Open"), h("small", null, hint)),
    found, foot));
  restart("");
}

// Creates a list that grows when the user presses "Show more". `load(cursor)` returns some rows, and
// `render(rows)` draws all rows so far. `restart()` empties the list and reads its first page.
// `refresh()` reads all visible pages again, and replaces them when it has finished.
export function paged({ load, render, none, noun, signal }) {
  const element = h("div", null);
  let turn = 0;
  let wanted = ROWS_PER_PAGE;

  function draw(rows, degraded, foot) {
    show(element, h("div", null,
      degraded && h("p", { class: "verdict warning" }, "Recent writes may be missing, because too few in-sync replicas responded."),
      rows.length > 0 && render(rows),
      h("div", { class: "foot", role: "status" }, foot)));
  }

  async function read(before, cursor, isQuiet) {
    const mine = ++turn;
    const rows = [...before];
    let degraded = false;
    try {
      do {
        const page = await load(cursor);
        if (mine !== turn) return;
        rows.push(...page.rows);
        degraded ||= page.degraded;
        cursor = page.next;
        if (!isQuiet && cursor !== null) draw(rows, degraded, h("p", { class: "quiet" }, "Loading…"));
      } while (cursor !== null && rows.length < wanted);
      draw(rows, degraded, cursor === null
        ? h("p", { class: "quiet" }, rows.length ? `${count(rows.length, ...noun)} in total` : none())
        : more("Show more", rows, cursor));
    } catch (error) {
      if (mine === turn && !signal.aborted) draw(rows, degraded, [problem(error), error.status !== 400 && error.status !== 403 && more("Retry", rows, cursor)]);
    }
  }

  const more = (label, rows, cursor) => button(label, () => {
    wanted = rows.length + ROWS_PER_PAGE;
    return read(rows, cursor, true);
  });
  function restart() {
    wanted = ROWS_PER_PAGE;
    draw([], false, h("p", { class: "quiet" }, "Loading…"));
    return read([], "", false);
  }
  return { element, restart, refresh: () => read([], "", true) };
}

// Creates a search field that calls `onChange` once the user has stopped typing.
export function filterField(value, onChange) {
  let timer;
  return h("input", { type: "search", id: "find", autocomplete: "off", spellcheck: "false", value, oninput: () => {
    clearTimeout(timer);
    timer = setTimeout(onChange, 200);
  } });
}

export function orderField(query, onchange) {
  const option = (value, label) => h("option", { value, selected: query.get("reverse") === value }, label);
  return h("select", { id: "order", "aria-label": "Order", onchange }, option("false", "Ascending"), option("true", "Descending"));
}

// Saves a form's fields in the address, so that they survive a reload and the Back button.
export function remember(path, fields) {
  const query = new URLSearchParams(Object.entries(fields).filter(([, value]) => value));
  history.replaceState(null, "", `${path}?${query}`);
}

const NOTES = { bytes: "bytes", cbor: "CBOR", counter: "counter", set: "set", map: "map", deleted: "deleted" };

// Renders keys with the start of their values.
export const valueTable = (caption, bucket, rows) =>
  h("div", { class: "rows" }, table(caption, [["Key"], ["Value"], ["Written", "n minor"]], rows.map((row) => {
    const notes = [NOTES[row.form], row.values > 1 && `the newest of ${row.values} siblings`, expiry(row.expires_s)].filter(Boolean);
    return { cells: [
      keyLink(bucket, row.key),
      [h("code", { class: "preview", dir: "ltr" }, row.text), notes.length > 0 && h("small", null, notes.join(", "))],
      row.values > 0 && `${span(row.age_s)} ago`,
    ] };
  })));
