"""`shopping-cart web` with real nodes, and its page in a real browser."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
import urllib.request

import pytest

from browser import needs_chromium, open_page
from ports import free_ports

CONVERGE_S = 30.0


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    """The address of the page. In the end Ctrl-C must stop everything, and leave nothing behind."""
    directory = tmp_path_factory.mktemp("shop")
    program = "from shopping_cart.main import main; main()"
    process = subprocess.Popen(
        [sys.executable, "-c", program, "web", "--port", str(free_ports(1))],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        env=os.environ | {"TMPDIR": str(directory)},
    )
    said = []
    try:
        for line in process.stdout:
            said.append(line)
            if "http://" in line:
                break
        else:
            pytest.fail("".join(said))
        yield line.split()[-1]
    finally:
        process.send_signal(signal.SIGINT)
        rest = process.communicate(timeout=30)[0]
    assert process.returncode == 0, rest
    assert list(directory.iterdir()) == []


def ask(shop: str, path: str, body: object = None) -> dict:
    data = None if body is None else json.dumps(body).encode()
    headers = {"Content-Type": "application/json"}
    with urllib.request.urlopen(urllib.request.Request(shop + path, data, headers)) as reply:
        return json.load(reply)


def wait_step(shop: str, step: str, *, versions: int) -> dict:
    """Wait for the step, and until the three replicas alone have these versions."""
    end_s = time.monotonic() + CONVERGE_S
    while True:
        state = ask(shop, "state")
        held = [len(copy["versions"]) for copy in state["copies"] if copy["versions"]]
        # A node that has just handed back its hint may still have it.
        if state["step"] == step and held == [versions] * 3:
            return state
        assert time.monotonic() < end_s, state
        time.sleep(0.1)


@pytest.mark.slow
def test_each_side_takes_changes_while_the_network_is_cut_and_all_of_them_are_kept(shop):
    ask(shop, "again", {})
    ask(shop, "network", {"is_cut": True})
    ask(shop, "phone/add", {"item": "tea"})
    state = ask(shop, "laptop/remove", {"item": "bread"})
    assert state["step"] == "join"
    assert state["devices"]["phone"]["items"] == {"apples": 2, "bread": 1, "tea": 1}
    assert state["devices"]["laptop"]["items"] == {"apples": 2}
    by = {version["id"]: version["by"] for version in state["versions"]}
    assert all([by[v] for v in copy["versions"]] == [copy["device"]] for copy in state["copies"])

    ask(shop, "network", {"is_cut": False})
    state = wait_step(shop, "merge", versions=2)
    merged = {"items": {"apples": 2, "tea": 1}, "error": ""}
    assert state["devices"] == {"phone": merged, "laptop": merged}
    assert len(ask(shop, "merge", {})["devices"]) == 2
    assert len(wait_step(shop, "done", versions=1)["versions"]) == 1


@pytest.mark.long
@needs_chromium
def test_the_page_works_by_keyboard_and_on_a_phone_and_shows_input_as_text(shop):
    typed = '<img src=x onerror=alert(1)> "&amp;" ‮שלום 🧀'
    ask(shop, "again", {})
    with open_page(shop, width=390, height=844) as page:
        page.wait_for_selector(".cart li")
        page.keyboard.press("Tab")
        page.keyboard.press("Space")
        page.wait_for_selector("#network[aria-checked=false]")
        page.focus(".laptop input")
        page.keyboard.type(typed)
        page.keyboard.press("Enter")
        page.wait_for_selector(".laptop .cart li:nth-child(3)")
        assert typed in page.locator(".laptop .cart bdi").all_text_contents()
        assert typed not in page.locator(".phone .cart bdi").all_text_contents()
        page.get_by_role("button", name="Remove bread on the phone").press("Enter")
        page.wait_for_selector("body[data-step=join]")
        page.focus("#network")
        page.keyboard.press("Space")
        page.get_by_role("button", name="Store the merged cart").press("Enter")
        page.wait_for_selector("body[data-step=done]")
        assert typed in page.locator(".phone .cart bdi").all_text_contents()
        assert page.evaluate("document.documentElement.scrollWidth") <= 390


@pytest.mark.long
@needs_chromium
def test_the_page_checks_out_a_cart_and_reports_a_sold_out_item(shop):
    ask(shop, "again", {})
    for _ in range(2):
        ask(shop, "phone/add", {"item": "apples"})
    with open_page(shop) as page:
        page.get_by_role("button", name="Check out on the phone").click()
        page.wait_for_selector(".phone .notice:has-text('not enough apples in stock (3 left)')")
        page.get_by_role("button", name="Deliver more").click()
        page.wait_for_selector("#stock li:text-is('tea: 6')")
        page.get_by_role("button", name="Check out on the laptop").dblclick()
        page.wait_for_selector("#stock li:text-is('apples: 2')")
        page.wait_for_selector("#orders li:has-text('Order 1')")
        assert page.locator("#orders li").all_text_contents() == ["Order 1: 4 apples, 1 bread"]
        page.wait_for_selector(".phone .empty")
        page.fill(".phone input", "jam")
        # All clicks happen before the first reply, and jam is not on the shelf.
        page.evaluate("""() => {
            const click = (selector) => document.querySelector(`.phone ${selector}`).click();
            for (let count = 0; count < 5; count++) click(".shelf button:last-child");
            click("form button");
            click(".checkout");
        }""")
        order = page.wait_for_selector("#orders li:has-text('Order 2')")
        assert order.text_content() == "Order 2: 1 jam, 5 tea"


@pytest.mark.long
@needs_chromium
def test_additions_wait_only_for_removals_and_their_errors_stay_visible(shop):
    ask(shop, "again", {})
    with open_page(shop) as page:
        page.wait_for_selector(".phone .cart li")
        sent = page.evaluate("""async () => {
            const send = window.fetch, sent = [], gate = Promise.withResolvers();
            window.fetch = async (path, request) => {
                if (request?.body.includes("jam")) return new Response("no jam", { status: 503 });
                if (request) sent.push(path);
                await gate.promise;
                return send(path, request);
            };
            const tea = ".laptop .shelf button:last-child";
            for (const each of [".phone .cart button", ".phone .shelf button", tea, tea]) {
                document.querySelector(each).click();
            }
            await new Promise((resolve) => setTimeout(resolve));
            gate.resolve();
            return sent.toSorted();
        }""")
        assert sent == ["laptop/add", "laptop/add", "phone/remove"]
        for row in "1apples", "2tea":
            page.wait_for_selector(f".phone .cart li:has-text('{row}')")
        page.fill(".phone input", "jam")
        page.keyboard.press("Enter")
        page.wait_for_selector("#trouble:text-is('no jam')")
        ask(shop, "laptop/add", {"item": "tea"})
        page.wait_for_selector(".phone .cart li:has-text('3tea')")
        assert page.text_content("#trouble") == "no jam"


@pytest.mark.long
@needs_chromium
def test_the_page_shows_another_programs_write_without_polling(shop):
    state = ask(shop, "again", {})
    with open_page(shop) as page:
        page.add_init_script("window.setTimeout = () => 0")
        page.reload()
        page.wait_for_selector("#stock li")
        url = state["copies"][0]["console"] + "transactions"
        tea = b'{"keys": [{"bucket": "strong/stock", "key": "tea", "value": 4711}]}'
        headers = {"Content-Type": "application/json"}
        urllib.request.urlopen(urllib.request.Request(url, tea, headers)).close()
        page.wait_for_selector("#stock li:text-is('tea: 4711')")
