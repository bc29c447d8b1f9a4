// The Data view: lists the buckets, and shows and edits a key's values.

import { bucketPage, groupPage } from "./bucket.js";
import { parts } from "./data_types.js";
import { bucketPath, button, confirmed, count, expiry, groupPath, h, isSorted, keyText, name, problem, prose, readOnlyNote, size, span, table, trail } from "./dom.js";
import { browse } from "./lists.js";
import { lease } from "./locks.js";
import { get, ofKey, post, put } from "./node.js";

export function data(main, [bucket, key, slash], { signal, query }) {
  if (key && slash !== undefined) return groupPage(main, decodeURIComponent(bucket), key, query, signal);
  if (key) return object(main, decodeURIComponent(bucket), key, signal);
  if (bucket) return bucketPage(main, decodeURIComponent(bucket), query, signal);
  return buckets(main, signal);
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
      return { names: page.buckets, user: page.user, isPartial: page.looked < 1, looked: page.looked, next: page.next };
    },
  });
}

// --- one key -----------------------------------------------------------------------------------

function object(main, bucket, key, signal) {
  const values = h("div", null);
  const where = h("div", null);
  const group = isSorted(bucket) && key.match(/^(.+?)%2F/i)?.[1];
  main.replaceChildren(h("div", { class: "object" },
    trail(h("a", { href: bucketPath(bucket) }, name(bucket)),
      group && h("a", { href: groupPath(bucket, group) }, name(`${keyText(group)}/`))),
    h("h1", null, name(keyText(key))), values, where));

  async function refresh(message, kind = "done") {
    try {
      const found = await get(ofKey("object", bucket, key), null, signal);
      values.replaceChildren(siblings(found, { bucket, key, refresh }));
      if (message) values.prepend(h("p", { class: `told ${kind}`, role: "status" }, prose(message)));
    } catch (error) {
      if (!signal.aborted) values.replaceChildren(problem(error));
    }
    get(ofKey("explain", bucket, key), null, signal).then(
      (found) => where.replaceChildren(explained(found)),
      (error) => signal.aborted || where.replaceChildren(problem(error)));
  }
  refresh();
}

// The effect of a concurrent write on an edit and on a delete, in each kind of bucket.
const CONCURRENT = {
  siblings: {
    write: "A concurrent write by another client is kept as a sibling.",
    remove: "Concurrent writes by other clients are kept.",
  },
  last_write_wins: {
    write: "The last write wins in this bucket, so this may also replace a concurrent write by another client.",
    remove: "The last write wins in this bucket, so this may also delete a concurrent write by another client.",
  },
  strong: {
    write: "This bucket is strong: if another client has changed the key since you read it, nothing is stored.",
    remove: "If another client has changed the key since you read it, nothing is deleted.",
  },
};

const RELEASE_WARNING = "Stop the holder first. It is not notified, and believes that it holds the lock until its next " +
  "renewal, so two programs may work under this lock concurrently. If the holder has renewed the lock since you read " +
  "it, nothing changes.";

function siblings(found, at) {
  const values = found.siblings.filter((each) => found.values.includes(each.dot));
  const all = `${values.length > 1 ? `the ${values.length} values` : "the value"} that you have read`;
  // `sources` are the siblings from which the text comes.
  const edit = (text, sources) => (event) =>
    event.currentTarget.closest(".values").replaceWith(editor(found, text, sources, all, at));
  const isText = values.every((each) => each.form === "text");
  const remove = (question, text, act, done) => button(`${act}…`, async () => {
    if (!(await confirmed([question, name(keyText(at.key)), "?"], text, act))) return;
    try {
      await at.refresh(stored(done, await post(ofKey("delete", at.bucket, at.key), null, { context: found.context })));
    } catch (error) {
      if (error.status !== 412) throw error;
      // Another attempt with the same context would fail again.
      await at.refresh(`Nothing was ${done.toLowerCase()}, because ${found.is_lock
        ? "a running program has renewed, released or taken this lock" : "the key has changed"
      } since you read it. This is its current state.`, "problem");
    }
  });
  // Programs cannot take a lock whose key holds any other value.
  if (found.is_lock && values.length === 0) return h("div", { class: "values" }, h("p", null, "This lock is free."));
  return h("div", { class: "values" },
    values.length === 0 && h("p", null, found.siblings.some((each) => each.form === "expired") ? "This key has expired."
      : found.siblings.length ? "This key was deleted." : "This key has no value."),
    values.length > 1 && !found.winner &&
      h("p", { class: "verdict warning" }, `${values.length} siblings: these values were written without knowledge of each other. Keep one, or merge them.`),
    found.winner && values.length > 1 && h("p", { class: "quiet" }, "In this bucket the last write wins, so readers see the highlighted value."),
    found.degraded && h("p", { class: "verdict warning" }, "Recent writes may be missing, because too few in-sync replicas responded."),
    h("div", { class: "siblings" }, found.siblings.map((each) => sibling(each, found, values, edit, at))),
    found.read_only ? readOnlyNote(found.read_only) : h("div", { class: "acts" },
      values.length === 0 && found.new.length !== 1 && button("Write a value", edit("", []), "primary"),
      found.new.map((each) => button(`New ${each.type}`, (event) =>
        event.currentTarget.closest(".acts").replaceWith(emptyDataType(each, at)))),
      values.length > 1 && isText && button("Merge…", edit(found.merged ?? values.map((each) => each.text).join("\n"), values), "primary"),
      values.length > 0 && (values[0].lock
        ? remove("Release the lock ", RELEASE_WARNING, "Release", "Released")
        : remove("Delete ", `This deletes ${all} from all nodes, and cannot be undone. ${CONCURRENT[found.concurrency].remove}`, "Delete", "Deleted"))));
}

const FORMS = { deleted: "tombstone", expired: "expired", cut: "preview truncated", bytes: "bytes", cbor: "CBOR", lines: "mixed line endings" };

const facts = (pairs) => h("dl", { class: "facts" }, pairs.map(([term, value]) => [h("dt", null, term), h("dd", null, value)]));

function sibling(each, found, values, edit, at) {
  const mayChange = values.includes(each) && !found.read_only;
  const about = [size(each.bytes), each.content_type, FORMS[each.form] ?? (each.form !== "text" && `a ${each.form}`),
    expiry(each.expires_s)].filter(Boolean).join(", ");
  const written = new Date(each.written_ms);
  return h("article", { class: each.dot === found.winner ? "value chosen" : "value" },
    h("header", null,
      h("time", { datetime: written.toISOString(), title: written.toLocaleString() },
        `${each.lock ? "taken or renewed" : "written"} ${span(each.age_s)} ago`),
      h("small", null, name(about))),
    each.lock ? facts([["Holder", name(each.lock.holder)], ["Lease", lease(each.lock)]])
      : each.parts ? parts(each.parts, mayChange && changing(each.parts, at))
        : each.form !== "deleted" && h("pre", { tabindex: "0", dir: "auto", "aria-label": "Value" }, each.text),
    each.headers.length > 0 && h("div", { class: "headers" }, facts(each.headers.map((pair) => pair.map(name)))),
    h("footer", null,
      mayChange && each.form === "text" && !each.lock && button("Edit", edit(each.text, [each])),
      mayChange && values.length > 1 && !each.parts && button("Keep this one", async () =>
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

function editor(found, text, sources, all, at) {
  const area = h("textarea", { id: "text", rows: "12", spellcheck: "false", dir: "auto" });
  area.value = text;
  const { codec } = sources.at(-1) ?? found;
  const kind = { raw: "text", json: "JSON", cbor: "JSON, stored as CBOR" }[codec];
  const dots = sources.map((each) => each.dot);
  const edit = { context: found.context, like: dots.at(-1) ?? "", merged: dots.slice(0, -1) };
  queueMicrotask(() => area.focus());
  return h("form", { class: "editor", onsubmit: (event) => event.preventDefault() },
    h("label", { for: "text" }, `Value (${kind})`), area,
    h("p", { class: "quiet" }, sources.length ? `This replaces ${all}. ` : "This key has no value yet. ",
      expiryAfterEdit(sources, found.ttl_s),
      sources.length > 0 && found.concurrency !== "strong" && "If another client has already replaced it, nothing is stored. ",
      CONCURRENT[found.concurrency].write),
    h("div", { class: "acts" },
      button("Save", async () =>
        at.refresh(stored("Stored", await put(ofKey("object", at.bucket, at.key), null, { ...edit, text: area.value }))), "primary"),
      button("Cancel", () => at.refresh())));
}

function expiryAfterEdit(sources, bucketTtl) {
  if (sources.length === 0) return bucketTtl && `The value will expire after ${span(bucketTtl)}, the bucket's TTL. `;
  if (sources.some((each) => each.expires_s === null)) return "";
  return `The value still ${expiry(Math.max(...sources.map((each) => each.expires_s)))}. `;
}

function stored(what, { acked, hinted, siblings: left }) {
  const kept = hinted.map(({ holder, target }) => `${holder} holds a hint for ${target}`).join(", ");
  const conflict = left > 1 ? ` Because of concurrent writes, the key now has ${count(left, "sibling")}.` : "";
  return `${what} on ${acked.join(", ")}${kept && `; ${kept}`}.${conflict}`;
}

// The answers of a node that has data for the key. Any other answer is "nothing", or an error message.
const HELD = ["record", "hint", "a damaged record"];

function explained(found) {
  const shown = found.holdings.filter((each) => each.role === "primary" || HELD.includes(each.answer));
  const silent = found.holdings.filter((each) => !shown.includes(each) && each.answer !== "nothing");
  return h("section", null,
    h("h2", null, "Replicas"),
    h("p", null, prose(`${found.verdict[0].toUpperCase()}${found.verdict.slice(1)}.`)),
    table(`Partition ${found.partition}`, [["Node"], ["Role"], ["Holds"], ["In sync", "minor"], ["Dots (write IDs)", "minor"]],
      shown.map((each) => ({ cells: [
        [name(each.node), each.state !== "up" && h("small", null, each.state)],
        each.role === "primary" ? "primary" : each.role === "fallback" ? "fallback, if a primary is unreachable" : "none",
        [each.tombstone ? "tombstone" : each.answer === "record" ? count(each.siblings, "value") : prose(each.answer),
          each.hinted_for.length > 0 && h("small", null, "for ", name(each.hinted_for.join(", ")))],
        each.complete ? "yes" : "no",
        h("small", { class: "dot" }, each.dots.join(" ")),
      ] }))),
    silent.length > 0 && h("details", null, h("summary", null, `${count(silent.length, "other node")} did not answer, and may hold a copy`),
      h("ul", null, silent.map((each) => h("li", null, name(each.node), ": ", prose(each.answer))))),
    found.slow.length > 0 && h("details", null, h("summary", null, "Last slow request for this key"), h("pre", null, found.slow.join("\n"))));
}
