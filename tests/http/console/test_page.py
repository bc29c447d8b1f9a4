"""Tests of the console in a real browser."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import Context
from itertools import count
from typing import Any

import pytest

pytest.importorskip("playwright")  # Not installed when testing the oldest dependency versions.
from playwright.sync_api import Page, expect

from browser import needs_chromium, open_page
from dynamo_py import InvalidRequest
from dynamo_py.server.http.console.cluster import node_json
from dynamo_py.sync import open_node
from dynamo_py.wire.client.vitals import DiskVitals, MachineVitals
from dynamo_py.wire.locks import LOCKS, Claim, encode_claim
from tests.diagnosis.test_machines import DOWN, UNEQUAL, members, situation
from tests.http.console.conftest import ODD, Console

PHONE = {"width": 360, "height": 740}
VIEWS = [
    *("#/", "#/requests", "#/data", "#/data/odd", "#/locks", "#/members"),
    *("#/data/carts?tab=properties", "#/data/sorted%2Flog/ann/", "#/data/carts?tab=find"),
]
INVISIBLE = {"\u202e": "\\u202e", "\n": "\\n", " spaces ": "␣spaces␣"}
"""Maps invisible characters to the text that the page shows for them."""

# Finds all text that has too little contrast with its background (WCAG 2.2, 1.4.3).
FAINT = """() => {
  const channels = (colour) => colour.match(/[\\d.]+/g).map(Number);
  const light = (colour) => channels(colour).slice(0, 3).reduce((sum, value, i) => {
    const part = value / 255;
    const linear = part <= 0.04045 ? part / 12.92 : ((part + 0.055) / 1.055) ** 2.4;
    return sum + linear * [0.2126, 0.7152, 0.0722][i];
  }, 0);
  const ground = (element) => {
    for (; element; element = element.parentElement) {
      const colour = getComputedStyle(element).backgroundColor;
      if ((channels(colour)[3] ?? 1) === 1) return colour;
    }
  };
  return [...document.querySelectorAll("body *")].filter((element) => {
    const hasText = [...element.childNodes].some((node) => node.nodeType === 3 && node.data.trim());
    if (!hasText || !element.checkVisibility() || element.closest("svg")) return false;
    const [a, b] = [light(getComputedStyle(element).color), light(ground(element))];
    return (Math.max(a, b) + 0.05) / (Math.min(a, b) + 0.05) < 4.5;
  }).map((element) => element.outerHTML.slice(0, 100));
}"""

pytestmark = [needs_chromium, pytest.mark.long]
fresh = map("page-{}".format, count())


@pytest.fixture(scope="module")
def page(console: Console) -> Iterator[Page]:
    with open_page(f"http://{console.address}/") as page:
        yield page


def open_view(page: Page, view: str) -> None:
    """Load a view from scratch, and wait until it has rendered."""
    page.goto("about:blank")
    page.goto(f"/{view}")
    expect(page.locator("#summary")).to_contain_text("1 of 1 node is up")
    expect(page.locator("main h1")).to_be_attached()


@contextmanager
def reporting(page: Page, data: str, **fields: Any) -> Iterator[dict[str, Any]]:
    """Override fields of a document that the page fetches. Yields the document, for later edits."""
    found = page.request.get(f"/console/data/{data}").json() | fields
    page.goto("about:blank")
    page.route(f"**/console/data/{data}*", lambda route: route.fulfill(json=found))
    try:
        yield found
    finally:
        page.goto("about:blank")
        page.unroute(f"**/console/data/{data}*")


def cluster_of(sizes, changes, measured=None, **common) -> dict[str, Any]:
    """Return the fields that describe the members. The arguments are those of `members`."""
    found = situation(members(sizes, changes, **common), measured)
    return {
        "nodes": [node_json(node, found) for node in found.nodes],
        "machines": [each.as_json() for each in found.machines.all if each.is_shared],
        "partitions": sum(node.tokens for node in found.nodes),
    }


def finding(severity: str, culprit: str, evidence: str, remedy: str) -> dict[str, Any]:
    texts = {"severity": severity, "culprit": culprit, "evidence": evidence, "remedy": remedy}
    return {**texts, "summary": culprit, "facts": [evidence], "needs_action": severity != "note"}


def shown(text: str) -> str:
    for hidden, visible in INVISIBLE.items():
        text = text.replace(hidden, visible)
    return text


def test_stored_names_are_shown_as_text_and_their_links_work(page):
    open_view(page, "#/data/odd")
    expect(page.locator(".names a")).to_have_count(len(ODD) + 1)
    for name in ODD:
        page.locator(".names a").get_by_text(shown(name), exact=True).click()
        expect(page.locator("main h1")).to_have_text(shown(name))
        expect(page.locator("pre").first).to_have_text(name, use_inner_text=True)
        page.go_back()
        page.locator("#find").fill(name.replace("\n", "\\n"))
        page.keyboard.press("Enter")
        expect(page.locator("main h1")).to_have_text(shown(name))
        page.go_back()
    assert page.title() != "broken"


def test_the_nodes_of_a_machine_share_a_row(page):
    with reporting(page, "cluster", **cluster_of(UNEQUAL, {"a": DOWN, "b2": DOWN})):
        open_view(page, "#/")
        states = page.get_by_role("table", name="Machines").locator("td:nth-child(2)")
        expect(states).to_have_text(["■ unreachable", "■ unreachable: b2", "● up"])
        page.get_by_text("4 nodes of b").click()
        links = page.get_by_role("table", name="Members").get_by_role("link")
        expect(links).to_have_text(["b1", "b2", "b3", "b4"])
        page.get_by_role("link", name="b2").click()
        expect(page.locator(".details")).to_contain_text("Unreachable for")
        expect(page.locator("main")).not_to_contain_text("down", ignore_case=True)


def test_a_machine_shows_its_fullest_disk_its_cpu_and_its_memory(page):
    gib = 1 << 30
    measured = {
        "b": {
            "disk": DiskVitals(used_bytes=gib, free_bytes=99 * gib),
            "machine": MachineVitals(8, 37, 32 * gib, 20 * gib),
        },
        "b3": {"disk": DiskVitals(used_bytes=48 * gib, free_bytes=2 * gib)},
    }
    with reporting(page, "cluster", **cluster_of({"a": 2, "b": 4}, {"a": DOWN}, measured)):
        open_view(page, "#/")
        cells = page.get_by_role("table", name="Machines").locator("td:nth-last-child(-n+3)")
        known = ["2.0 GiB of 50 GiB", "37 % of 8 cores", "20 GiB of 32 GiB"]
        expect(cells).to_have_text(["?", "?", "?", *known])
        page.set_viewport_size(PHONE)
        machines = page.locator(".table", has_text="Machines")
        assert machines.evaluate("table => table.scrollWidth <= table.clientWidth")


def test_each_finding_is_shown_once_together_with_its_remedy(page):
    findings = [
        finding(severity, "n1", f"evidence {k}", f"remedy {k}")
        | {"summary": f"problem {k}", "facts": [f"evidence {k}"]}
        for k, severity in enumerate(("critical", "warning", "note"))
    ]
    with reporting(page, "cluster", findings=findings) as found:
        found["summary"] |= {"problem": findings[0], "remedies": ["remedy 0", "remedy 1"]}
        open_view(page, "#/locks")
        page.get_by_role("link", name="See 2 findings").click()
        expect(page.get_by_label("Findings").locator("article")).to_have_count(2)
        for k in range(3):
            card = page.locator("article", has_text=f"problem {k}")
            for text in (f"problem {k}", f"evidence {k}", f"remedy {k}"):
                expect(page.get_by_text(text)).to_have_count(1)
                expect(card).to_contain_text(text)


@pytest.mark.parametrize(
    ("sizes", "tokens", "zones", "owners", "arcs"),
    [
        ({"a": 1}, 8, 0, "node: a1 8", 1),
        (dict.fromkeys("abc", 8), 512, 0, "machine: a 4,096, b 4,096, c 4,096", 4),
        ({"a": 1} | {f"m{k}-": 1 for k in range(299)}, 16, 3, "zone: z0 1,600, z1 1,600", 4),
        ({"a": 1} | {f"m{k}-": 1 for k in range(299)}, 16, 0, "state: unreachable 16, up", 2),
    ],
    ids=["one node", "machines", "zones", "no zones"],
)
def test_the_ring_has_few_arcs_and_shows_one_dead_node_at_any_size(
    page, sizes, tokens, zones, owners, arcs
):
    cluster = cluster_of(sizes, {"a1": DOWN}, tokens=tokens)
    for k, node in enumerate(cluster["nodes"]):
        node["zone"] = f"z{k % zones}" if zones else ""
    loss = {"gone": 0, "newest": 3, "touched": cluster["partitions"] - 4}
    with reporting(page, "cluster", **cluster, loss=loss):
        open_view(page, "#/")
        drawing = page.get_by_role("img", name=f"Partitions by {owners}")
        expect(drawing.locator(".arc")).to_have_count(arcs)
        assert drawing.locator(".arc.danger").evaluate("arc => arc.getTotalLength()") > 3
        counts = ["1 with all replicas up", f"{loss['touched']:,} with some", "3 with most"]
        expect(page.locator(".health li")).to_contain_text(counts)


def test_the_last_node_is_not_offered_to_leave(page):
    open_view(page, "#/members")
    reason = " cannot leave the cluster, because too few machines would be left"
    expect(page.locator(".change")).to_contain_text(reason)
    expect(page.get_by_role("button", name="Add to the plan")).to_have_count(0)


@pytest.mark.parametrize(
    ("names", "subject"),
    [("a", "Node a"), ("ab", "Nodes a and b"), ("abcde", "a, b, c and 2 more")],
)
def test_the_nodes_that_cannot_leave_are_named(page, names, subject):
    with reporting(page, "cluster", obstacles=dict.fromkeys(names, "of this")) as status:
        (node,) = status["nodes"]
        status["nodes"] = [node | {"name": name} for name in names]
        open_view(page, "#/members")
        expected = f"{subject} cannot leave the cluster, because of this."
        expect(page.locator(".change")).to_contain_text(expected)


def test_a_plan_is_safe_only_while_the_status_has_no_reason_to_wait(page):
    staged = ["n4 joins"]
    with reporting(page, "plan", staged=staged), reporting(page, "cluster") as status:
        open_view(page, "#/members")
        expect(page.locator(".verdict")).to_contain_text("Checking")
        status |= {"staged": staged, "reason_to_wait": "n3 is not serving"}
        expect(page.locator(".verdict")).to_contain_text("because n3 is not serving")
        page.get_by_role("button", name="Commit and move").click()
        expect(page.get_by_role("dialog")).to_contain_text("because n3 is not serving")
        page.keyboard.press("Escape")
        status["reason_to_wait"] = ""
        expect(page.locator(".verdict")).to_contain_text("is safe right now")


def test_a_key_lists_its_holders_and_folds_the_silent_fallbacks(page, console):
    found = console.get("explain", bucket="odd", key="..")
    primary = found["holdings"][0]
    found["holdings"] = [primary | {"node": "p"}] + [
        primary | {"node": answer, "role": "fallback", "answer": answer}
        for answer in ("record", "hint", "nothing", "refused")
    ]
    with page.route("**/console/data/explain*", lambda route: route.fulfill(json=found)):
        open_view(page, "#/data/odd/key")
        expect(page.get_by_role("rowheader")).to_have_text(["p", "record", "hint"])
        expect(page.get_by_text("1 other node did not answer")).to_be_visible()


def test_a_conflict_is_merged_by_keyboard(page, console):
    carts, key = console.store.bucket("carts", codec="json"), next(fresh)
    carts.put(key, ["apples"])
    carts.put(key, ["plums"])
    open_view(page, f"#/data/carts/{key}")
    expect(page.locator("article")).to_have_count(2)
    page.get_by_role("button", name="Merge…").press("Enter")
    expect(page.get_by_role("textbox")).to_be_focused()
    page.keyboard.press("Tab")
    page.keyboard.press("Enter")
    expect(page.get_by_role("status").filter(has_text="Stored on")).to_be_visible()
    assert carts.get(key).one() == ["apples", "plums"]


def test_a_set_is_changed_by_keyboard(page, console):
    tags, key = console.store.bucket("tags"), next(fresh)
    open_view(page, f"#/data/tags/{key}")
    page.get_by_role("button", name="New set").press("Enter")
    for member in ("apples", "<b>pears</b>"):
        page.get_by_label("New member").press_sequentially(member)
        page.keyboard.press("Enter")
        expect(page.get_by_role("button", name=f"Remove {member}")).to_be_visible()
        expect(page.get_by_label("New member")).to_be_focused()
    page.get_by_role("button", name="Remove apples").press("Enter")
    expect(page.get_by_role("status").filter(has_text="Removed on")).to_be_visible()
    assert tags.set_of(key).value() == {"<b>pears</b>"}


def test_a_delete_is_confirmed_first(page, console):
    pages, key = console.store.bucket("pages"), next(fresh)
    pages.put(key, b"value")
    open_view(page, f"#/data/pages/{key}")
    page.get_by_role("button", name="Delete…").click()
    page.keyboard.press("Escape")
    assert pages.get(key)
    page.get_by_role("button", name="Delete…").click()
    page.get_by_role("dialog").get_by_role("button", name="Delete").click()
    expect(page.get_by_text("This key was deleted.")).to_be_visible()
    assert not pages.get(key)


def test_the_editor_of_a_strong_key_says_that_a_concurrent_write_makes_it_fail(page, console):
    stock, key = console.store.bucket("strong/stock"), next(fresh)
    stock.put(key, b"1", ttl=600)
    open_view(page, f"#/data/strong%2Fstock/{key}")
    page.get_by_role("button", name="Edit").click()
    expect(page.locator(".editor")).to_contain_text("still expires in")
    expect(page.locator(".editor")).to_contain_text("nothing is stored")
    expect(page.locator(".editor")).not_to_contain_text("sibling")


def test_a_group_is_paged_in_either_order(page, console):
    group = "<b>ü?&#%"
    values = {f"{group}/{number:02}": b"<i>%d</i>" % number for number in range(60)}
    console.store.bucket("sorted/paged").overwrite_many(values)
    open_view(page, "#/data/sorted%2Fpaged")
    page.get_by_role("link", name=f"{group}/").click()
    expect(page.locator(".preview")).to_have_text([f"<i>{n}</i>" for n in range(50)])
    page.get_by_label("Order").select_option("Descending")
    expect(page.locator(".preview").first).to_have_text("<i>59</i>")
    page.get_by_role("button", name="Show more").click()
    expect(page.locator(".preview")).to_have_text([f"<i>{n}</i>" for n in reversed(range(60))])
    page.get_by_role("link", name=f"{group}/07").click()
    expect(page.get_by_label("Value", exact=True)).to_have_text("<i>7</i>")
    page.go_back()
    page.get_by_label("Key", exact=True).fill("1")
    expect(page.locator(".preview")).to_have_text([f"<i>{n}</i>" for n in range(19, 9, -1)])


def test_keys_are_found_by_a_range_and_the_query_survives_a_reload(page, console):
    console.store.admin.set_bucket("aged", codec="json", index="name,age")
    people = {f"p{age}": {"name": f"<b>{age}", "age": age} for age in range(12)}
    console.store.bucket("aged", codec="json").overwrite_many(people)
    open_view(page, "#/data/aged")
    page.get_by_role("link", name="Find", exact=True).click()
    page.get_by_label("Value").fill("<b>3")
    page.keyboard.press("Enter")
    expect(page.locator("tbody th")).to_have_text(["p3"])
    page.get_by_label("Index").select_option("age")
    page.get_by_label("Condition").select_option("range")
    page.get_by_label("From").fill("9")
    page.get_by_label("Order").select_option("Descending")
    expect(page.locator("tbody th")).to_have_text(["p11", "p10", "p9"])
    page.reload()
    expect(page.locator("tbody th")).to_have_text(["p11", "p10", "p9"])


def test_properties_are_changed_after_a_confirmation(page, console):
    admin, bucket = console.store.admin, next(fresh)
    open_view(page, f"#/data/{bucket}?tab=properties")
    page.get_by_label("TTL in seconds").fill("90")
    admin.set_bucket(bucket, codec="json")
    page.keyboard.press("Enter")
    page.get_by_role("dialog").get_by_role("button", name="Change").click()
    expect(page.get_by_text("Saved the properties.")).to_be_visible()
    expect(page.get_by_label("Codec")).to_have_value("json")
    assert console.get("properties", bucket=bucket)["own"]["ttl"] == "90"


def test_a_lock_is_shown_with_its_holder_and_can_be_released(page, console):
    page = page.context.new_page()  # The shared page must log no errors, but one request fails.
    name = next(fresh)
    console.store.bucket(LOCKS).put(name, encode_claim(Claim("id", 600, "<b>host</b>:1")))
    open_view(page, "#/locks")
    expect(page.get_by_role("row", name=name)).to_contain_text("<b>host</b>:1")
    page.get_by_role("link", name=name).click()
    expect(page.locator("article")).to_contain_text("of 10 min left")
    expect(page.get_by_role("button", name="Edit")).to_have_count(0)
    locks = console.store.bucket(LOCKS)
    locks.put(name, encode_claim(Claim("id", 600)), context=locks.get(name))  # A renewal.
    for outcome, is_held in (("Nothing was released", True), ("Released on", False)):
        page.get_by_role("button", name="Release…").click()
        expect(page.get_by_role("dialog")).to_contain_text("Stop the holder first")
        page.get_by_role("dialog").get_by_role("button", name="Release").click()
        expect(page.get_by_role("status").filter(has_text=outcome)).to_be_visible()
        assert bool(locks.get(name)) == is_held
    expect(page.get_by_text("This lock is free.")).to_be_visible()
    expect(page.locator(".values button")).to_have_count(0)
    page.close()


def test_a_bookmark_of_a_removed_index_does_not_query_another_index(page, console):
    console.store.admin.set_bucket("people", codec="json", index="name")
    open_view(page, "#/data/people?tab=find&field=city&value=Paris")
    expect(page.get_by_text("This bucket has no index city.")).to_be_visible()


def test_a_read_only_node_shows_no_controls_for_changes(page, tmp_path):
    with open_node(
        data_dir=tmp_path, partitions=1, http_listen="127.0.0.1:0", http={"read_only": True}
    ) as node:
        node.store.bucket("b").put("plain", b"1")
        with node.store.bucket("b").map("map").change() as user:
            user.set_of("tags").add("new")
            user.counter("visits").add(1)
        other = page.context.new_page()
        for view in ("b/plain", "b/map", "b?tab=properties"):
            other.goto("about:blank")
            other.goto(f"http://{node.addresses['http']}/#/data/{view}")
            expect(other.get_by_text("http.read_only is true")).to_be_visible()
            expect(other.locator("main").locator("button, input, select")).to_have_count(0)
        other.close()


@pytest.mark.parametrize("theme", ["light", "dark"])
def test_all_text_can_be_read_in_both_themes_and_on_a_phone(page, console, theme):
    console.store.bucket("sorted/log").overwrite("ann/" + "k" * 200, b"v" * 500, ttl=600)
    page.emulate_media(color_scheme=theme)
    page.set_viewport_size(PHONE)
    for view in VIEWS:
        open_view(page, view)
        assert page.evaluate(FAINT) == []
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]


def test_errors_are_shown_whole_on_a_phone(page, console):
    with pytest.raises(InvalidRequest):
        console.store.bucket("pages").get("k", r=9)
    page.set_viewport_size(PHONE)
    open_view(page, "#/requests")
    errors = page.locator(".table", has_text="Last message")
    assert errors.evaluate("table => table.scrollWidth <= table.clientWidth")


def test_the_charts_have_axes_and_show_gaps_and_missing_nodes(page):
    found = page.request.get("/console/data/requests").json()
    found["charts"] = {
        "rates": [[595, [1500, 10], False], [590, [0, 20], True], [0, [3, 30], False]],
        "latencies": [[100, [2, None], False], [90, [None, None], False], [0, [1900, 4], False]],
        "errors": [],
    }
    with page.route("**/console/data/requests*", lambda route: route.fulfill(json=found)):
        open_view(page, "#/requests")
        rates = page.get_by_role("img", name="Requests per second in the last 10 min: peak 1.5K/s")
        expect(rates.locator(".value-axis text")).to_have_text(["0/s", "1K/s", "2K/s"])
        expect(rates.locator(".time-axis text").first).to_have_text(re.compile(r"^\d\d:\d\d$"))
        expect(rates.locator(".gets")).to_have_attribute("d", re.compile(r"^M[^M]*L[^M]*$"))
        expect(page.get_by_text("some nodes' figures are missing")).to_have_count(1)
        latencies = page.get_by_role("img", name="Latency, p99 in the last 10 min")
        expect(latencies.locator(".value-axis text")).to_have_text(["0 ms", "1 s", "2 s"])
        expect(latencies.locator(".gets")).to_have_attribute("d", re.compile(r"^M[^L]*M[^L]*$"))
        expect(page.get_by_role("img", name="Errors per second")).to_contain_text("Measuring")


@pytest.mark.parametrize("has_clipboard_api", [True, False])
def test_a_remedy_has_a_command_to_copy_and_no_backticks(page, has_clipboard_api):
    command = f"dyn-cli cluster remove '<b>{'n' * 60} {has_clipboard_api}'"
    remedy = f"start it with `--stage`, or run `{command}` or `dyn-cli cluster replace n3 NEW`"
    found = page.request.get("/console/data/cluster").json()
    found["summary"] |= {"headline": "n3 is unreachable"}
    found["findings"] = [finding("warning", "n", "`a`", remedy)]
    found["waiting"] = [remedy]
    page.context.grant_permissions(["clipboard-read", "clipboard-write"])
    page.set_viewport_size(PHONE)
    with page.route("**/console/data/cluster*", lambda route: route.fulfill(json=found)):
        open_view(page, "#/")
        expect(page.locator(".sentence")).to_have_text("n3 is unreachable.")
        expect(page.locator("body")).not_to_contain_text("`")
        expect(page.locator(".finding .template var")).to_have_text("\u2039NEW\u203a")
        assert page.evaluate("document.documentElement.scrollWidth") <= PHONE["width"]
        if not has_clipboard_api:
            page.evaluate("() => { navigator.clipboard.writeText = () => Promise.reject(); }")
        page.locator(".finding").get_by_role("button", name="Copy").click()
        assert page.evaluate("navigator.clipboard.readText()") == command


@pytest.mark.parametrize(
    ("status", "text"),
    [(502, "This node is not responding"), (413, "the proxy responded with status 413")],
)
def test_the_error_page_of_a_proxy_is_not_shown_as_text(page, status, text):
    open_view(page, "#/")
    # A real error status would be logged, which `open_page` takes for a failure.
    page.evaluate(
        "(init) => { window.fetch = async () => new Response('<html>nginx</html>', init); }",
        {"status": status, "headers": {"Content-Type": "text/html"}},
    )
    expect(page.locator("#summary")).to_contain_text(text)
    expect(page.locator("#summary")).not_to_contain_text("nginx")


def test_a_hidden_page_sends_no_requests(page):
    page.clock.install()
    open_view(page, "#/")
    page.evaluate("Object.defineProperty(document, 'hidden', {value: true, configurable: true})")
    page.clock.run_for(5000)
    asked: list[str] = []
    page.on("request", lambda request: asked.append(request.url))
    page.clock.run_for(60_000)
    assert asked == []
    page.evaluate("""() => {
        Object.defineProperty(document, "hidden", { value: false });
        document.dispatchEvent(new Event("visibilitychange"));
    }""")
    page.wait_for_event("request")


def test_the_key_list_follows_changes_and_keeps_its_filter_and_focus(page, console):
    bucket, links = console.store.bucket(next(fresh)), page.locator(".names a")
    open_view(page, f"#/data/{bucket.name}")
    expect(page.locator(".foot")).to_have_text("This bucket has no keys.")
    bucket.overwrite_many({"a1": b"1", "b1": b"1"})
    expect(links).to_have_count(2)
    page.locator("#find").fill("a")
    expect(links).to_have_text(["a1"])
    links.focus()
    bucket.overwrite_many({"a2": b"1", "b2": b"1"})
    expect(page.locator(".foot")).to_have_text("2 in total")
    expect(page.locator(":focus")).to_have_text("a1")
    bucket.delete("a1")
    expect(links).to_have_text(["a2"])


def test_a_long_key_list_stays_expanded_when_a_key_changes(page, console):
    bucket = console.store.bucket(next(fresh))
    bucket.overwrite_many({str(n): b"1" for n in range(180)})
    open_view(page, f"#/data/{bucket.name}")
    page.get_by_role("button", name="Show more").click()
    expect(page.locator(".foot")).to_have_text("180 in total")
    bucket.delete("7")
    expect(page.locator(".foot")).to_have_text("179 in total")


def test_a_group_follows_the_changes_to_its_values(page, console):
    open_view(page, "#/data/sorted%2Flive/ann/")
    for value in ("first", "second"):
        console.store.bucket("sorted/live").overwrite("ann/1", value.encode())
        expect(page.locator(".preview")).to_have_text([value])


def test_a_bucket_list_that_arrives_in_parts_shows_each_bucket_once(page):
    names = [f"b{number:03}" for number in range(106)]
    answers = iter(
        [
            (names[4:6], 0.2, None),
            (names[2:102], 0.6, None),
            (names[:100], 1, "ff"),
            (names[103:], 0.2, None),
            (names[101:], 0.6, None),
            (names[100:], 1, None),
        ]
    )

    def answer(route):
        route.fulfill(json=dict(zip(("buckets", "looked", "next"), next(answers), strict=True)))

    with page.route("**/console/data/buckets?*", answer):
        open_view(page, "#/data")
        expect(page.get_by_role("button", name="Show more")).to_be_visible()
        expect(page.locator("ul.names li")).to_have_text(names[:100])
        page.get_by_role("button", name="Show more").click()
        expect(page.get_by_text("106 in total")).to_be_visible()
        expect(page.locator("ul.names li")).to_have_text(names)


def test_the_requests_view_names_the_key_on_which_a_transaction_conflicts(page, console):
    bucket = console.store.bucket(f"strong/{next(fresh)}")

    def write(tx):
        if tx.read(bucket, "contended") is None:
            Context().run(bucket.put, "contended", b"first")  # Like an unrelated task.
        tx.write(bucket, "contended", b"second")

    open_view(page, "#/requests")
    console.store.transaction(write)
    expect(page.locator("table", has_text="Conflicts per second")).to_contain_text("contended")
    expect(page.locator("main")).to_contain_text("Transactions by node")


@pytest.mark.parametrize(
    ("view", "data", "label"),
    [("#/", "cluster", "299 healthy nodes"), ("#/requests", "requests", "besides the busiest")],
)
def test_a_large_cluster_folds_its_unremarkable_nodes_away(page, view, data, label):
    found = page.request.get(f"/console/data/{data}").json()
    found["nodes"] = [found["nodes"][0] | {"name": f"m{k}"} for k in range(300)]
    found["nodes"][200] |= {"is_down": True, "gets": {"rate": 0, "us": [10**9] * 3}}
    page.route(f"**/console/data/{data}*", lambda route: route.fulfill(json=found))
    try:
        open_view(page, view)
        expect(page.get_by_text("m200", exact=True)).to_be_visible()
        expect(page.get_by_text("m100", exact=True)).to_be_hidden()
        page.get_by_text(label).click()
        expect(page.get_by_text("m100", exact=True)).to_be_visible()
    finally:
        page.unroute(f"**/console/data/{data}*")
