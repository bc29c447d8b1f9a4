// Opens the view that the URL selects, and keeps the cluster summary up to date.

import { cluster, consoleOf } from "./cluster.js";
import { data } from "./data.js";
import { count, h, name, prose, show, span } from "./dom.js";
import { locks } from "./locks.js";
import { members } from "./members.js";
import { get, repeat } from "./node.js";
import { requests } from "./requests.js";

const EVERY_MS = 2000;
const REFUSED_MS = 30_000;
// Each poll causes work on every node, so large clusters are polled less often.
const PAUSE_MS_PER_NODE = 75;
const VIEWS = { "": cluster, node: cluster, requests, data, locks, members };
const TITLES = { requests: "Requests", data: "Data", locks: "Locks", members: "Members" };

const main = document.getElementById("main");
const summary = document.getElementById("summary");
const always = new AbortController().signal;

// The latest cluster status, the time at which it arrived, whether a later poll has failed, the earliest
// time for the next poll, and the current view's callback for each poll.
const latest = { found: null, at: 0, isStale: false, next: 0, onUpdate: null };
let viewLifetime = new AbortController();

function open(event) {
  viewLifetime.abort();
  viewLifetime = new AbortController();
  const [address, query] = (location.href.split("#/")[1] ?? "").split("?");
  const path = address.split("/");
  const view = path[0] in VIEWS ? path[0] : "";
  for (const link of document.querySelectorAll("header nav a"))
    if (link.hash === `#/${view === "node" ? "" : view}`) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  document.body.dataset.view = view === "node" ? "" : view;
  Object.assign(latest, { onUpdate: null, next: 0 });
  VIEWS[view](main, path.slice(1), { signal: viewLifetime.signal, latest, query: new URLSearchParams(query) });
  updateTitle();
  if (event && view !== "node") {
    main.focus({ preventScroll: true });
    scrollTo(0, 0);
  }
}

function updateTitle() {
  const view = TITLES[document.body.dataset.view];
  const where = latest.found?.cluster ?? latest.found?.name ?? "dynamo-py";
  document.title = view ? `${view} – ${where}` : where;
}

// Renders a short headline and the details. The findings appear only in the Cluster view, so the other
// views link to it.
const sentence = ({ tone, headline, text }, tasks = 0) =>
  h("div", { class: `summary ${tone}` },
    h("p", { class: "sentence" }, name(headline), "."),
    h("p", { class: "detail" }, prose(text), ". ",
      tasks > 0 && h("a", { href: "#/", class: "to-findings whole" }, `See ${count(tasks, "finding")}`)));

// Reports a failed poll. The page may now be out of date, so this links to other nodes' consoles.
function noAnswer(error) {
  const age = latest.at ? `The data below is ${span((Date.now() - latest.at) / 1000)} old` : "No data has arrived";
  const headline = error.status ? "The cluster's state is unknown" : "This node is not responding";
  const text = error.status ? `${error.message}. ${age}` : age;
  const others = (latest.found?.nodes ?? []).filter((node) => node.http && node.name !== latest.found.name && node.state === "up");
  const shown = sentence({ tone: "danger", headline, text });
  if (others.length)
    shown.append(h("p", { class: "todo" }, "Try the console of another node: ", others.slice(0, 5).map((node, i) => [i ? ", " : "", consoleOf(node, node.name)])));
  return shown;
}

async function ask() {
  if (Date.now() < latest.next) return;
  try {
    latest.found = await get("cluster", null, AbortSignal.timeout(10_000));
    Object.assign(latest, { at: Date.now(), isStale: false });
    const { found } = latest;
    latest.next = latest.at + PAUSE_MS_PER_NODE * (found.nodes?.length ?? 0);
    show(summary, sentence(found.summary, found.findings.filter((each) => each.needs_action).length));
    const where = [found.cluster && [name(found.cluster), " on "], name(found.name), found.user && [", logged in as ", name(found.user)]];
    show(document.getElementById("where"), h("span", null, where));
    updateTitle();
    latest.onUpdate?.(found);
  } catch (error) {
    latest.isStale = true;
    if (error.status === 403) return refused(error);
    show(summary, noAnswer(error));
    if (latest.found) latest.onUpdate?.(latest.found);
  }
}

// Handles a user who has no permission to see the cluster's status, but may be able to read keys.
function refused(error) {
  latest.next = Date.now() + REFUSED_MS;
  show(summary, sentence({ tone: "", headline: "You may not see the cluster's state", text: error.message }));
  if (document.body.dataset.view === "")
    show(main, h("p", null, "You can still browse the ", h("a", { href: "#/data" }, "data"), " that you have permission to read."));
}

window.addEventListener("hashchange", open);
open();
repeat(ask, EVERY_MS, always).catch(console.error);
