// Fetches and shows the server's state after each click, and when the change feed reports a change.
// User input is always inserted as text, never as HTML.

const SHELF = ["apples", "bread", "cheese", "tea"];
// The feed reports only states that a majority has, so single replicas, hints and failed nodes have
// to be polled: quickly while the nodes disagree, and otherwise slowly.
const UNSETTLED_POLL_MS = 500;
const SETTLED_POLL_MS = 5000;
const STEPS = ["cut", "change", "join"];

const byId = (id) => document.getElementById(id);
const sides = [...document.querySelectorAll(".side")].map(makeSide);
let shown = "";
let newest = 0;
let changes = null;
let pollTimer = null;
let isRefreshing = false;
let isOutdated = false;
// The error of a failed click. It stays visible until the next click.
let failure = "";

/** Replace a container's children only if they differ, so that clicks and focus are not lost. */
function fill(container, ...elements) {
  const next = make("div", {}, ...elements);
  if (next.innerHTML !== container.innerHTML) container.replaceChildren(...next.childNodes);
}

/** Create an element with the given properties and children (elements or text). */
function make(tag, properties = {}, ...children) {
  const element = Object.assign(document.createElement(tag), properties);
  element.append(...children);
  return element;
}

// --- server requests -----------------------------------------------------------------------------

/** Send a request and show the returned state, unless a newer request has been sent since. */
async function ask(path, body) {
  const turn = ++newest;
  if (body) failure = "";
  pollIn(SETTLED_POLL_MS);
  const sent = body && {
    method: "POST",
    keepalive: true,
    headers: { "Content-Type": "application/json" },
    body: JSON.stringify(body),
  };
  let response;
  try {
    response = await fetch(path, sent);
  } catch {
    showError("The demo has ended. Start it again with: make shop");
    return false;
  }
  if (!response.ok) {
    const text = await response.text();
    if (body) failure = text;
    showError(text);
    return false;
  }
  const state = await response.json();
  if (turn === newest) {
    showError(failure);
    show(state);
    if (!isSettled(state)) pollIn(UNSETTLED_POLL_MS);
  }
  return true;
}

function showError(trouble) {
  byId("trouble").textContent = trouble;
  byId("trouble").hidden = !trouble;
}

/** Send a button's request, and ignore further clicks until it completes. The button is not
 * disabled, because it would lose the focus. */
async function press(button, path, body) {
  if (button.ariaBusy === "true") return false;
  button.ariaBusy = "true";
  const done = await ask(path, body);
  button.ariaBusy = null;
  return done;
}

/** Fetch the state. All calls during a fetch share one further fetch. */
async function refresh() {
  isOutdated = true;
  if (isRefreshing) return;
  isRefreshing = true;
  try {
    while (isOutdated && !document.hidden) {
      isOutdated = false;
      await ask("state");
    }
  } finally {
    isRefreshing = false;
  }
}

function pollIn(ms) {
  clearTimeout(pollTimer);
  pollTimer = setTimeout(refresh, ms);
}

const isSettled = ({ sales, copies, versions }) =>
  sales !== null &&
  copies.some((copy) => !copy.versions.length) &&
  copies.every((copy) => copy.is_up && !copy.kept_for.length && [0, versions.length].includes(copy.versions.length));

/** Follow the server's events while the page is visible. A hidden tab frees its connection. */
function follow() {
  changes?.close();
  if (document.hidden) return;
  changes = new EventSource("changes");
  changes.onmessage = changes.onerror = refresh;
}

// --- one side: a device, its cart, its nodes -----------------------------------------------------

function makeSide(side) {
  const device = side.dataset.device;
  side.append(byId("side").content.cloneNode(true));
  const find = (selector) => side.querySelector(selector);
  find("h2").textContent = `Alice’s ${device}`;
  find(".shelf").ariaLabel = `Add on the ${device}`;
  const input = find("input");
  input.ariaLabel = `Add something else on the ${device}`;
  // Additions are sent concurrently, because a reload would lose a queue of them. They wait only for
  // earlier removals, which could otherwise remove them.
  let changed = Promise.resolve();
  let removed = changed;
  const add = (item) => {
    const added = removed.then(() => ask(`${device}/add`, { item }));
    changed = Promise.allSettled([changed, added]);
    return added;
  };
  const remove = (item) => {
    changed = removed = changed.then(() => ask(`${device}/remove`, { item })).catch(() => false);
  };
  for (const item of SHELF) {
    const button = make("button", { type: "button" }, `+ ${item}`);
    button.addEventListener("click", () => add(item));
    find(".shelf").append(button);
  }
  find("form").addEventListener("submit", async (event) => {
    event.preventDefault();
    const item = input.value;
    input.value = "";
    input.focus();
    if (!(await add(item))) input.value ||= item;
  });
  const checkout = find(".checkout");
  checkout.ariaLabel = `Check out on the ${device}`;
  checkout.addEventListener("click", () => changed.then(() => press(checkout, `${device}/checkout`, {})));
  return { device, find, remove, items: null };
}

function showSide(side, state) {
  const { items, error } = state.devices[side.device];
  const names = Object.keys(items);
  const cart = side.find(".cart");
  const focused = [...cart.querySelectorAll("button")].indexOf(document.activeElement);
  cart.replaceChildren(...names.map((item) => cartRow(side, item, items[item])));
  cart.hidden = !names.length;
  side.find(".empty").hidden = Boolean(names.length || error);
  side.find(".error").hidden = !error;
  side.find(".error").textContent = error;
  fill(side.find(".notice"), state.notices[side.device] ?? "");
  side.items = items;
  if (focused >= 0) {
    // The focused row may have been removed, so focus the row at the same position.
    const buttons = cart.querySelectorAll("button");
    (buttons[Math.min(focused, buttons.length - 1)] ?? side.find("input")).focus();
  }
  const nodes = state.copies.filter((copy) => copy.device === side.device);
  fill(side.find(".nodes"), ...nodes.map((copy) => nodeCard(copy, state)));
}

function cartRow(side, item, count) {
  const remove = make("button", { type: "button", title: "Remove" }, "✕");
  remove.ariaLabel = `Remove ${item} on the ${side.device}`;
  remove.addEventListener("click", () => side.remove(item));
  const isNew = side.items !== null && side.items[item] !== count;
  return make(
    "li",
    { className: isNew ? "new" : "" },
    make("span", { className: "count" }, String(count)),
    make("bdi", {}, item),
    remove,
  );
}

function nodeCard(copy, state) {
  const link = make("a", { href: copy.console, target: copy.node, title: "Open its console" }, copy.node);
  const card = make("li", { className: copy.is_up ? "" : "down" }, link);
  if (!copy.is_up) {
    card.append("not responding; restarting");
  } else if (!copy.versions.length) {
    card.append("no replica (3 of the 4 nodes have one)");
  }
  for (const version of state.versions.filter((each) => copy.versions.includes(each.id))) {
    card.append(make("span", { className: `mark ${classOf(version, state)}` }, nameOf(version, state)));
  }
  if (copy.kept_for.length) {
    card.append(`held as a hint for ${copy.kept_for.join(" and ")}`);
  }
  return card;
}

// --- the store's versions ------------------------------------------------------------------------

const isOne = (state) => state.versions.length < 2;
const classOf = (version, state) => (isOne(state) || !version.by ? "" : `by-${version.by}`);

function nameOf(version, state) {
  if (isOne(state)) return "the cart";
  return version.by ? `the ${version.by}’s version` : "the previous version";
}

/** Return the text and elements for a list such as "2 apples, 1 bread". */
function listed(items) {
  return Object.entries(items).flatMap(([item, count], at) => [
    at ? ", " : "",
    `${count} `,
    make("bdi", {}, item),
  ]);
}

function versionCard(title, items, className) {
  const parts = listed(items);
  const list = make("p", {}, ...(parts.length ? parts : ["nothing"]));
  return make("div", { className }, make("h3", {}, title), list);
}

function showVersions(state) {
  const cards = state.versions.flatMap((version, at) => [
    ...(at ? [make("span", {}, state.step === "merge" ? "+" : "≠")] : []),
    versionCard(nameOf(version, state), version.items, classOf(version, state)),
  ]);
  if (state.step === "merge") {
    const merged = state.devices.phone.items;
    cards.push(make("span", {}, "="), versionCard("what both devices show", merged, "result"));
  }
  byId("versions").replaceChildren(...cards);
  byId("summary").textContent = summaryOf(state);
}

function summaryOf(state) {
  const after = state.met_after_s === null ? "" : ` ${state.met_after_s.toFixed(1)} s after the network was restored`;
  switch (state.step) {
    case "change":
    case "join":
      return isOne(state)
        ? "The two sides cannot reach each other, but both still accept writes."
        : "Each side has stored its own version, and cannot see the other side’s version.";
    case "meet":
      return "The network is restored, and the nodes are exchanging the writes that they missed.";
    case "merge":
      return `All replicas had both versions${after}. The versions were written concurrently, so the store keeps both as siblings. The application merges them, and the next change stores the result.`;
    case "done":
      return "There is one version again. It has the items that either device added, but not the items that were removed. That is what siblings are for.";
    default:
      return after
        ? "Only one cart was changed, so its version replaced the older one. Cut the network again, and change both."
        : "There is one version of the cart, and it is identical on three nodes.";
  }
}

// --- stock and orders ----------------------------------------------------------------------------

function showSales(sales) {
  byId("sales").hidden = !sales;
  byId("no-sales").hidden = Boolean(sales);
  if (!sales) return;
  const stock = Object.entries(sales.stock).map(([item, left]) =>
    make("li", { className: left ? "" : "sold-out" }, `${item}: ${left || "sold out"}`),
  );
  const orders = sales.orders.map(({ number, items }) =>
    make("li", {}, make("strong", {}, `Order ${number}: `), ...listed(items)),
  );
  fill(byId("stock"), ...stock);
  fill(byId("orders"), ...(orders.length ? orders : [make("li", {}, "No orders yet.")]));
}

// --- the page ------------------------------------------------------------------------------------

function show(state) {
  const text = JSON.stringify(state);
  if (text === shown) return;
  shown = text;
  document.body.dataset.step = state.step;
  document.body.classList.toggle("cut", state.is_cut);
  byId("network").ariaChecked = String(!state.is_cut);
  byId("network-state").textContent = state.is_cut ? "cut" : "connected";
  const at = STEPS.includes(state.step) ? STEPS.indexOf(state.step) : STEPS.length;
  document.querySelectorAll(".steps li").forEach((step, number) => {
    step.classList.toggle("done", number < at);
    step.ariaCurrent = number === at ? "step" : null;
  });
  for (const side of sides) showSide(side, state);
  showVersions(state);
  showSales(state.sales);
  byId("merge").hidden = state.step !== "merge";
  byId("again").hidden = state.step !== "done";
}

byId("network").addEventListener("click", (event) =>
  press(event.currentTarget, "network", { is_cut: event.currentTarget.ariaChecked === "true" }),
);
byId("merge").addEventListener("click", (event) => press(event.currentTarget, "merge", {}));
byId("again").addEventListener("click", (event) => press(event.currentTarget, "again", {}));
byId("restock").addEventListener("click", (event) => press(event.currentTarget, "restock", {}));
document.addEventListener("visibilitychange", follow);
follow();
