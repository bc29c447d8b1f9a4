// The pages of one bucket: its keys, a group of its keys, its indexes and its properties.

import { bucketPath, groupPath, h, isSorted, keyLink, keyText, name, trail, typed } from "./dom.js";
import { find } from "./find.js";
import { browse, filterField, orderField, paged, remember, valueTable } from "./lists.js";
import { follower } from "./live.js";
import { get } from "./node.js";
import { properties } from "./properties.js";

const TABS = { "": ["Keys", keys], find: ["Find", find], properties: ["Properties", properties] };

export function bucketPage(main, bucket, query, signal) {
  const current = Object.hasOwn(TABS, query.get("tab")) ? query.get("tab") : "";
  const content = h("div", null);
  main.replaceChildren(trail(), h("h1", null, name(bucket)),
    h("nav", { class: "tabs", "aria-label": "Pages of this bucket" }, Object.entries(TABS).map(([tab, [title]]) =>
      h("a", { href: bucketPath(bucket) + (tab && `?tab=${tab}`), "aria-current": tab === current && "page" }, title))),
    content);
  TABS[current][1](content, bucket, signal, query);
}

function keys(content, bucket, signal) {
  // `key` is percent-encoded. The node lists a group as its name followed by a slash.
  const groupIn = (key) => isSorted(bucket) && key.match(/^((?:(?!%2F).)+)%2F$/)?.[1];
  browse(content, {
    signal,
    live: (refresh) => follower(bucket, refresh, signal),
    label: "Key",
    hint: isSorted(bucket)
      ? "Names that end in / are groups of ordered keys. Type a prefix to filter the list, or type a whole key and press Open."
      : "Type a prefix to filter the list, or type a whole key and press Open to view or create it.",
    none: (prefix) => (prefix ? "No key has this prefix." : "This bucket has no keys."),
    onEnter: (text) => {
      const key = encodeURIComponent(text);
      location.hash = groupIn(key) ? groupPath(bucket, groupIn(key)) : `${bucketPath(bucket)}/${key}`;
    },
    item: (key) => h("li", null,
      groupIn(key) ? h("a", { href: groupPath(bucket, groupIn(key)) }, name(keyText(key))) : keyLink(bucket, key)),
    load: async (prefix, cursor) => {
      const page = await get("keys", { bucket, prefix, cursor }, signal);
      return { names: page.keys, looked: page.looked, next: page.next };
    },
  });
}

// Shows the keys of one group in order, with their values. `group` is percent-encoded.
export function groupPage(main, bucket, group, query, signal) {
  const field = filterField(query.get("prefix"), () => changed());
  const order = orderField(query, () => changed());
  const prefix = () => `${group}%2F${encodeURIComponent(typed(field.value).toWellFormed())}`;
  const list = paged({
    signal,
    noun: ["key"],
    none: () => (field.value ? "No key in this group has this prefix." : "This group has no keys."),
    render: (rows) => valueTable("Keys and values", bucket, rows),
    // The prefix is not passed as a parameter, which would encode the group's name a second time.
    load: (cursor) => get(`rows?prefix=${prefix()}&${
      new URLSearchParams({ bucket, reverse: order.value, cursor })}`, null, signal),
  });
  const follow = follower(bucket, list.refresh, signal);
  function changed() {
    if (signal.aborted) return;
    remember(groupPath(bucket, group), { prefix: field.value, reverse: order.value });
    list.restart();
    follow(prefix());
  }
  const onsubmit = (event) => {
    event.preventDefault();
    location.hash = `${bucketPath(bucket)}/${group}%2F${encodeURIComponent(typed(field.value))}`;
  };
  main.replaceChildren(trail(h("a", { href: bucketPath(bucket) }, name(bucket))), h("h1", null, name(`${keyText(group)}/`)),
    h("form", { class: "find", role: "search", onsubmit },
      h("label", { for: "find" }, "Key"), field, h("button", null, "Open"), order,
      h("small", null, "Type the text after the group's name to filter the list. Press Open to view or create that key.")),
    list.element);
  list.restart();
  follow(prefix());
}
