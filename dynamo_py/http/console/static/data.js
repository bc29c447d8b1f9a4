// The Data view: lists the buckets and their keys, and shows and edits a key's values.

import { parts } from "./data_types.js";
import { bucketPath, button, confirmed, count, h, keyLink, keyText, name, number, show, size, span, table, typed } from "./dom.js";
import { get, ofKey, post, put } from "./node.js";

export function data(main, [bucket, key], { signal }) {
  if (key) return object(main, decodeURIComponent(bucket), key, signal);
  if (bucket) return keys(main, decodeURIComponent(bucket), signal);
  return buckets(main, signal);
}

const trail = (...steps) =>
  h("nav", { class: "trail", "aria-label": "Breadcrumb" },
    h("a", { href: "#/data" }, "Buckets"), steps.map((step) => [" › ", step]));

// --- lists -------------------------------------------------------------------------------------

// Shows a paginated list with a prefix filter. `load(prefix, cursor)` returns one page.
function browse(main, { head, label, hint, load, item, none, onEnter, signal }) {
  const found = h("ul", { class: "names" });
  const foot = h("div", { class: "foot", role: "status" });
  let turn = 0;

  async function more(prefix, cursor, mine) {
    const before = found.children.length;
    for (;;) {
      const page = await load(prefix, cursor);
      if (mine !== turn || signal.aborted) return;
      // An incomplete page is requested again, and then contains more names.
      page.names.slice(0).forEach((each, i) => {
        const line = item(each);
        const shown = found.children[before + i];
        if (page.isWhole && shown) shown.replaceWith(line);
        else if (!shown || !page.isWhole) found.append(line);
      });
      cursor = page.next ?? cursor;
      const enough = found.children.length - before >= 100 || page.isDone;
      const looked = `Scanned ${Math.round(100 * page.looked)} % of the ring`;
      foot.replaceChildren(page.isDone
        ? h("p", { class: "quiet" }, found.children.length ? `${number(found.children.length)} in total` : none(prefix, page))
        : enough ? button("Show more", () => more(prefix, page.next, mine)) : h("p", { class: "quiet" }, looked));
      if (enough) return;
    }
  }

  const restart = (prefix) => {
    found.replaceChildren();
    turn += 1;
    return more(prefix, "", turn).catch((error) => {
      if (!signal.aborted) foot.replaceChildren(h("p", { class: "told problem" }, error.message));
    });
  };
  const field = h("input", { type: "search", id: "find", autocomplete: "off", spellcheck: "false", oninput: () => {
    clearTimeout(restart.timer);
    restart.timer = setTimeout(() => restart(typed(field.value)), 200);
  } });
  main.replaceChildren(h("div", { class: "browse" }, head,
    h("form", { class: "find", role: "search", onsubmit: (event) => {
      event.preventDefault();
      if (field.value) onEnter(typed(field.value));
    } }, h("label", { for: "find" }, label), field, h("button", null, "Open"), h("small", null, hint)),
    found, foot));
  restart("");
}

function buckets(main, signal) {
  browse(main, {
    signal,
    head: h("h1", null, "Buckets"),
    label: "Bucket",
    hint: "Type a prefix to filter the list.",
    none: (prefix, { user }) => (prefix ? "No non-empty bucket has this prefix."
      : user ? "There is no non-empty bucket in which you may read all keys. Type a bucket's name to open it."
        : "There are no keys yet."),
    onEnter: (text) => { location.hash = bucketPath(text); },
    item: (bucket) => h("li", null, h("a", { href: bucketPath(bucket) }, name(bucket))),
    load: async (prefix, cursor) => {
      const page = await get("buckets", { prefix, cursor }, signal);
      const isWhole = page.looked === 1;
      return { names: page.buckets, user: page.user, isWhole, looked: page.looked, next: page.next, isDone: isWhole && page.next === null };
    },
  });
}

function keys(main, bucket, signal) {
  browse(main, {
    signal,
    head: [trail(), h("h1", null, name(bucket))],
    label: "Key",
    hint: "Type a prefix to filter the list, or type a whole key and press Open to view or create it.",
    none: (prefix) => (prefix ? "No key has this prefix." : "This bucket has no keys."),
    onEnter: (text) => { location.hash = `${bucketPath(bucket)}/${encodeURIComponent(text)}`; },
    item: (key) => h("li", null, keyLink(bucket, key)),
    load: async (prefix, cursor) => {
      const page = await get("keys", { bucket, prefix, cursor }, signal);
      return { names: page.keys, isWhole: false, looked: page.looked, next: page.next, isDone: page.next === null };
    },
  });
}

// --- one key -----------------------------------------------------------------------------------

function object(main, bucket, key, signal) {
  const values = h("div", null);
  const where = h("div", null);
  main.replaceChildren(h("div", { class: "object" },
    trail(h("a", { href: bucketPath(bucket) }, name(bucket))),
    h("h1", null, name(keyText(key))), values, where));

  async function refresh(done) {
    try {
      const found = await get(ofKey("object", bucket, key), null, signal);
      values.replaceChildren(siblings(found, { bucket, key, refresh }));
      if (done) values.prepend(h("p", { class: "told done", role: "status" }, done));
    } catch (error) {
      if (!signal.aborted) values.replaceChildren(h("p", { class: "told problem" }, error.message));
    }
    get(ofKey("explain", bucket, key), null, signal).then(
      (found) => where.replaceChildren(explained(found)),
      (error) => signal.aborted || where.replaceChildren(h("p", { class: "told problem" }, error.message)));
  }
  refresh();
}

function siblings(found, at) {
  const values = found.siblings.filter((each) => found.values.includes(each.dot));
  const all = `${values.length > 1 ? `the ${values.length} values` : "the value"} that you have read`;
  const edit = (text, like) => (event) =>
    event.currentTarget.closest(".values").replaceWith(editor(found, text, like, all, at));
  const isText = values.every((each) => each.form === "text");
  return h("div", { class: "values" },
    values.length === 0 && h("p", null, found.siblings.length ? "This key was deleted." : "This key has no value."),
    values.length > 1 && !found.winner &&
      h("p", { class: "verdict warning" }, `${values.length} siblings: these values were written without knowledge of each other. Keep one, or merge them.`),
    found.winner && values.length > 1 && h("p", { class: "quiet" }, "In this bucket the last write wins, so readers see the highlighted value."),
    found.degraded && h("p", { class: "verdict warning" }, "Recent writes may be missing, because too few in-sync replicas responded."),
    h("div", { class: "siblings" }, found.siblings.map((each) => sibling(each, found, values, edit, at))),
    h("div", { class: "acts" },
      values.length === 0 && found.new.length !== 1 && button("Write a value", edit("", ""), "primary"),
      found.new.map((each) => button(`New ${each.type}`, (event) =>
        event.currentTarget.closest(".acts").replaceWith(emptyDataType(each, at)))),
      values.length > 1 && isText && button("Merge…", edit(found.merged ?? values.map((each) => each.text).join("\n"), values.at(-1).dot), "primary"),
      values.length > 0 && button("Delete…", async () => {
        const text = `This deletes ${all} from all nodes, and cannot be undone. Concurrent writes by other clients are kept.`;
        if (await confirmed(["Delete ", name(keyText(at.key)), "?"], text, "Delete"))
          await at.refresh(stored("Deleted", await post(ofKey("delete", at.bucket, at.key), null, { context: found.context })));
      })));
}

const FORMS = { deleted: "tombstone", expired: "expired", cut: "preview truncated", bytes: "bytes", cbor: "CBOR" };

function sibling(each, found, values, edit, at) {
  const isValue = values.includes(each);
  const seconds = (Date.now() - each.written_ms) / 1000;
  const about = [size(each.bytes), each.content_type, FORMS[each.form] ?? (each.form !== "text" && `a ${each.form}`),
    each.expires_s > 0 && `expires in ${span(each.expires_s)}`].filter(Boolean).join(", ");
  const isOneOfMany = isValue && values.length > 1 && !["counter", "set", "map"].includes(each.form);
  return h("article", { class: each.dot === found.winner ? "value chosen" : "value" },
    h("header", null,
      h("time", { datetime: new Date(each.written_ms).toISOString(), title: new Date(each.written_ms).toLocaleString() },
        `written ${span(Math.max(0, seconds))} ago`),
      h("small", null, about)),
    each.parts ? parts(each.parts, changing(each.parts, at))
      : each.form !== "deleted" && h("pre", { tabindex: "0", dir: "auto", "aria-label": "Value" }, each.text),
    h("footer", null,
      isValue && each.form === "text" && button("Edit", edit(each.text, each.dot)),
      isOneOfMany && button("Keep this one", async () =>
        at.refresh(stored("Kept", await put(ofKey("object", at.bucket, at.key), null, { context: found.context, like: each.dot })))),
      h("small", { class: "dot", title: "Dot: the ID of the write that stored this value" }, each.dot)));
}

// Returns a function that applies a change to a counter, set or map and then shows the new value.
const changing = ({ type, context }, at) => async (step, done, id) => {
  const change = { data_type: type, context, ...step };
  await at.refresh(stored(done, await post(ofKey("change", at.bucket, at.key), null, change)));
  document.getElementById(id)?.focus();
};

// Shows an empty counter, set or map. It is only stored once the user adds something to it.
const emptyDataType = (value, at) => h("article", { class: "value" }, parts(value, changing(value, at)));

function editor(found, text, like, all, at) {
  const area = h("textarea", { id: "text", rows: "12", spellcheck: "false", dir: "auto" });
  area.value = text;
  const kind = found.codec === "raw" ? "text" : `JSON, stored as ${found.codec}`;
  queueMicrotask(() => area.focus());
  return h("form", { class: "editor", onsubmit: (event) => event.preventDefault() },
    h("label", { for: "text" }, `Value (${kind})`), area,
    h("p", { class: "quiet" }, found.values.length
      ? `This replaces ${all}. A concurrent write by another client is kept as a sibling.`
      : "This key has no value yet."),
    h("div", { class: "acts" },
      button("Save", async () =>
        at.refresh(stored("Stored", await put(ofKey("object", at.bucket, at.key), null, { context: found.context, text: area.value, like }))), "primary"),
      button("Cancel", () => at.refresh())));
}

function stored(what, { acked, hinted, siblings: left }) {
  const kept = hinted.map(({ holder, target }) => `${holder} holds a hint for ${target}`).join(", ");
  const conflict = left > 1 ? ` Because of concurrent writes, the key now has ${count(left, "sibling")}.` : "";
  return `${what} on ${acked.join(", ")}${kept && `; ${kept}`}.${conflict}`;
}

function explained(found) {
  const shown = found.holdings.filter((each) => each.role === "primary" || each.answer !== "nothing");
  return h("section", null,
    h("h2", null, "Replicas"),
    h("p", null, name(`${found.verdict[0].toUpperCase()}${found.verdict.slice(1)}.`)),
    table(`Partition ${found.partition}`, [["Node"], ["Role"], ["Holds"], ["In sync", "minor"], ["Dots (write IDs)", "minor"]],
      shown.map((each) => ({ cells: [
        [name(each.node), each.state !== "up" && h("small", null, each.state)],
        each.role === "primary" ? "primary" : each.role === "fallback" ? "fallback, if a primary is down" : "none",
        [each.tombstone ? "tombstone" : each.answer === "record" ? count(each.siblings, "value") : name(each.answer),
          each.hinted_for.length > 0 && h("small", null, "for ", name(each.hinted_for.join(", ")))],
        each.complete ? "yes" : "no",
        h("small", { class: "dot" }, each.dots.join(" ")),
      ] }))),
    found.slow.length > 0 && h("details", null, h("summary", null, "Last slow request for this key"), h("pre", null, found.slow.join("\n"))));
}
