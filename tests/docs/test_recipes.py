"""The manual's recipes keep their promises with concurrent clients on three simulated nodes.

A store in memory has one replica, so it hides most races. Each check here takes its code from the
page. A new example in docs/develop or docs/learn needs a check, or a reason in `NOT_CHECKED`.
To try more interleavings, set ``DYNAMO_TEST_SEEDS``.
"""

from __future__ import annotations

import os
from contextlib import closing, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
import trio
from fastapi import HTTPException

from dynamo_py import ConditionFailed, DynamoError, Locked, WrongState
from simulated_recipes import CLIENTS, DOCS, examples_in, simulate, sleep, together, wait

SEEDS = range(1, int(os.environ.get("DYNAMO_TEST_SEEDS", "1")) + 1)

RECIPES = "develop/recipes.md"
CLIENT = "develop/python-client.md"
STRONG = "develop/strong-buckets.md"
TRANSACTIONS = "develop/transactions.md"
MODELLING = "develop/data-modelling.md"
INDEXES = "develop/secondary-indexes.md"
FEED = "develop/change-feed.md"
LOCKS = "develop/locks.md"
CACHES = "develop/caches.md"
SHOP = "develop/fastapi-shop.md"
TUTORIAL = "learn/tutorial.md"
COMING_FROM = "learn/coming-from-redis-or-dynamodb.md"

ONE_CLIENT = "shows the calls of one client, and promises nothing about concurrent clients"
NOT_CHECKED = {
    "develop/testing.md": "its examples are tests",
    "develop/celery.md": "needs a broker and workers; see tests/celery_backend",
    "develop/dask-ray-and-arrow.md": "its workers open real connections; see tests/analysis",
    "develop/merging-by-field.md": "merging by field is compared with a model of its own",
    "develop/connecting.md": ONE_CLIENT,
    ("develop/embedded-stores.md", "In memory"): ONE_CLIENT,
    ("develop/models.md", "Stored values that do not fit"): ONE_CLIENT,
    ("develop/models.md", "Changing a model"): ONE_CLIENT,
    ("develop/models.md", "Custom codecs"): ONE_CLIENT,
    (CACHES, "Choosing the store"): ONE_CLIENT,
    (CACHES, "Caching views with Flask-Caching"): ONE_CLIENT,
    (CACHES, "dogpile.cache"): "says that each process may compute the value",
    (
        CACHES,
        "Django",
    ): "changes Django's global settings; see tests/caches/test_at_the_same_time.py",
    (SHOP, "Testing the shop"): "its examples are tests",
    (TUTORIAL, "6. Kill a node"): "runs on three real nodes in test_snippets.py",
    (TUTORIAL, "Ann renames a task"): "runs on three real nodes in test_snippets.py",
    (TUTORIAL, "Bo takes the same task"): "runs on three real nodes in test_snippets.py",
    (TUTORIAL, "Heal the split"): "runs on three real nodes in test_snippets.py",
}
CHECKS = {}
COVERED = set()


def promise(page, heading, *others):
    """Register a check of a section's example. It also covers the sections ``others``."""

    def register(check):
        CHECKS[check.__name__] = check, page, heading
        COVERED.update((page, each) for each in (heading, *others))
        return check

    return register


def successes(results):
    return [each for each in results if not isinstance(each, Exception)]


def output_of(recipe):
    return recipe.shown.splitlines()


# --- examples that give the same result if several clients run them -----------------------------

REPEATABLE = {
    CLIENT: ["Using asyncio or trio", "Pagination", "Making a key expire with a TTL"],
    MODELLING: [
        "One-to-many: a user's orders, newest first",
        "Pagination in a web app",
        "Time series",
        "Loading a scan into a pandas DataFrame",
        "Threaded comments and other trees",
        "Leaderboards and lookups by field",
    ],
    INDEXES: [
        "Creating an index",
        "Querying by a field",
        "Filtering by other fields",
        "Nested fields and compound indexes",
    ],
}
SEQUENTIAL = {
    CLIENT: [
        "Reading and writing",
        "Batch writes and bulk reads",
        "Conflicts, siblings and contexts",
    ],
    FEED: ["Reading changes", "Waiting for changes"],
    "develop/sorted-buckets.md": ["Scanning keys in order"],
}
"""Examples that delete their own keys, or count their own writes. They run concurrently with each
other, but once each."""


def every_client_gets_the_shown_output(page, recipe):
    for heading in REPEATABLE[page]:
        example = recipe.at(page, heading)
        for printed in together(program.run for program in example.programs[:2]):
            assert printed == (output_of(example) if example.shown else []), heading


for _page, _headings in REPEATABLE.items():
    _check = partial(every_client_gets_the_shown_output, _page)
    _check.__name__ = f"every_client_gets_the_output_of_{Path(_page).stem}"
    promise(_page, *_headings)(_check)
COVERED.update((page, heading) for page in SEQUENTIAL for heading in SEQUENTIAL[page])


@promise(CLIENT, "Reading and writing")
def a_client_reads_its_own_writes(recipe):
    def run_page(page, number):
        for heading in SEQUENTIAL[page]:
            example = recipe.at(page, heading)
            assert example.programs[number].run() == output_of(example), heading

    together(partial(run_page, page, number) for number, page in enumerate(SEQUENTIAL))


# --- counting and limiting ----------------------------------------------------------------------


@promise(CLIENT, "Incrementing a counter for rate limiting")
def the_rate_limiter_admits_exactly_its_limit(recipe):
    app = recipe.define()
    assert sum(recipe.burst(60, lambda app, n: app.is_allowed("visitor"))) == app.LIMIT
    sleep(2)
    assert not app.is_allowed("visitor")
    assert 0 < app.hits.ttl("visitor") <= 58, "later requests do not extend the window"


@promise(CACHES, "Rate limiting with a cache")
def the_cache_admits_exactly_three_logins(recipe):
    def log_in(name, app, number):
        sleep(number * pause_s)
        return app.may_log_in(name)

    app = recipe.define()
    for pause_s in (0, 0.0005, 0.002):
        name = f"after {pause_s}"
        assert sum(recipe.burst(12, partial(log_in, name))) == 3
    attempts = app.store.bucket("attempts")
    assert all(0 < attempts.ttl(key) <= 60 for key in attempts.scan())


@promise(RECIPES, "Counting without double counting")
def visits_are_never_counted_twice_and_orders_exactly_once(recipe):
    def visit(app, number):
        sleep(number * 0.002)
        if number == 20:
            recipe.sim.crash(2)
        count_order = partial(app.count_order, app.orders, "monday", f"order {number // 2}")
        try:
            count_order()
        except DynamoError:
            count_order()  # The page says that this is safe after any error.
        return app.count_visit(app.visits, "home")

    app = recipe.define()
    unknown = recipe.burst(40, visit).count(None)
    recipe.sim.restart(2)
    wait(recipe.sim.wait_converged())
    assert 40 - unknown <= app.visits.counter("home").value() <= 40
    assert len(app.orders.set_of("monday").value()) == 20


@promise(CLIENT, "Counters, sets and maps")
def concurrent_changes_of_counters_sets_and_maps_merge(recipe):
    together(program.run for program in recipe.programs)
    app = recipe.first
    assert app.visits.value() == app.alice.value()["visits"] == CLIENTS
    assert "friend" in app.tags.value()


@promise("develop/embedded-stores.md", "Several processes")
def each_process_counts_its_visit(recipe):
    app = recipe.define()
    recipe.burst(8, lambda app, n: app.visit(n))
    assert app.store.bucket("visits").counter("home").value() == 8


@promise(COMING_FROM, "Redis commands and their equivalents")
def incr_returns_each_number_once(recipe):
    printed = together(program.run for program in recipe.programs)
    assert sorted(printed) == [["b'ann'", str(number + 1)] for number in range(CLIENTS)]


# --- updates ------------------------------------------------------------------------------------


@promise(CLIENT, "Concurrent updates of one key")
def tea_is_added_once_and_no_other_change_is_lost(recipe):
    def shop(app, number):
        app.carts.update("alice", lambda cart: [*(cart or []), str(number)])
        app.carts.update("alice", app.add_tea)

    app = recipe.define()
    recipe.burst(8, shop)
    assert sorted(app.carts.get("alice").one()) == [*"01234567", "tea"]


@promise("develop/models.md", "Storing a dataclass or pydantic model")
def every_birthday_counts(recipe):
    app = recipe.define()
    app.run("users.ensure_index", "users.overwrite")
    recipe.burst(8, lambda app, n: app.users.update("ann", app.birthday))
    assert [found.one().age for found in app.users.find("age")] == [38]


@promise(COMING_FROM, "DynamoDB operations and their equivalents")
def a_paid_order_is_shipped_once(recipe):
    recipe.define().run("orders.overwrite")
    shipped = recipe.burst(8, lambda app, n: app.run("orders.update"), catch=ValueError)
    assert len(successes(shipped)) == 1


@promise(RECIPES, "Syncing offline edits between devices")
def devices_that_sync_concurrently_keep_the_latest_edit_of_each_task(recipe):
    recipe.define()
    devices = [app.Device() for app in recipe.programs]
    for number, device in enumerate(devices):
        device.edit(f"task {number}", "open")
        device.edit("shared", f"by {number}")
        sleep(0.01)
    for _ in range(2):
        recipe.burst(CLIENTS, lambda app, n: devices[n].sync(app.lists, "alice"))
    expected = {f"task {n}": "open" for n in range(CLIENTS)} | {"shared": f"by {CLIENTS - 1}"}
    for device in devices:
        assert {task: state for task, (_, state) in device.tasks.items()} == expected


@promise(RECIPES, "User profiles in Django")
def concurrent_edits_of_a_profile_all_survive(recipe):
    def post(app, number):
        app.JsonResponse = dict  # The real class needs Django's global settings.
        form = SimpleNamespace(dict=lambda: {f"field {number}": "set"})
        return app.profile(SimpleNamespace(method="POST", POST=form), "alice")

    app = recipe.define()
    assert all(f"field {n}" in shown for n, shown in enumerate(recipe.burst(8, post)))
    assert len(app.profiles().get("alice").one()) == 8


@promise("learn/from-embedded-to-regions.md", "Write the application once")
def edits_of_different_fields_of_a_task_all_survive(recipe):
    edits = ["title=Logo", "assignee=ann", "state=done", "state=done"]

    def edit(app, number):
        app.sys = SimpleNamespace(argv=["board.py", "t1", edits[number]])
        app.run("tasks.ensure_index", "if len(sys.argv)")

    app = recipe.define()
    recipe.burst(CLIENTS, edit)
    assert app.run("for found") == ["t1 Logo done"]


@promise(TUTORIAL, "2. Store tasks", "3. Find tasks by assignee", "5. Follow changes")
def the_board_shows_and_reports_the_edits_of_colleagues(recipe):
    board = recipe.define()
    for app in recipe.programs:
        app.tasks = app.task_bucket(app.store)
    board.tasks.overwrite("t3", board.Task("Write the FAQ", "bo"))
    for printed in together(app.run for app in recipe.at(TUTORIAL, "5. Follow changes").programs):
        assert printed == ["t3 is now started"]
    board.tasks.overwrite("t2", board.Task("Fix the login", "ann"))
    mine = recipe.at(TUTORIAL, "3. Find tasks by assignee")
    assert together(app.run for app in mine.programs) == [output_of(mine)] * CLIENTS


# --- web apps -----------------------------------------------------------------------------------


def tab_of(app, cookie):
    tab = app.app.test_client()
    tab.set_cookie("session", cookie)
    return tab


def first_visit(app):
    """Open a page of a Flask app, and return the new session's cookie."""
    browser = app.app.test_client()
    browser.get("/cart")
    return browser.get_cookie("session").value


@promise(RECIPES, "Shopping cart sessions in Flask")
def tabs_that_add_items_concurrently_share_one_cart(recipe):
    app = recipe.define()
    cookie = first_visit(app)
    tabs = [tab_of(each, cookie) for each in recipe.programs]
    together(partial(tab.put, f"/cart/{number}") for number, tab in enumerate(tabs))
    for tab in tabs:
        assert tab.get("/cart").json == [str(number) for number in range(CLIENTS)]
    assert [round(app.sessions().ttl(key)) for key in app.sessions().scan()] == [app.LIFETIME_S]


@promise(RECIPES, "Shopping cart sessions in Flask", "What happens when the cluster is down?")
def a_page_view_does_not_undo_a_logout_and_an_outage_gives_503(recipe):
    app = recipe.define()
    for _ in range(3):
        browser = tab_of(app, first_visit(app))
        browser.put("/cart/tea")
        cookie = browser.get_cookie("session").value
        views = [partial(tab_of(each, cookie).get, "/cart") for each in recipe.programs]
        together([*views, partial(browser.post, "/logout"), *views])
        assert tab_of(app, cookie).get("/cart").json == []
    for node in (1, 2, 3):
        recipe.sim.crash(node)
    assert app.app.test_client().get("/cart").status_code == 503


@promise(CACHES, "Storing sessions with Flask-Session")
def sessions_survive_the_failure_of_a_node(recipe):
    def start(app, number):
        app.run("app.config.update", "Session(app)")
        return app.browser.get("/").text

    recipe.define()
    assert recipe.burst(CLIENTS, start) == ["visit 1"] * CLIENTS
    recipe.sim.crash(1)
    assert recipe.burst(CLIENTS, lambda app, n: app.browser.get("/").text) == ["visit 2"] * CLIENTS


@promise(RECIPES, "A like button in FastAPI", "Using the store in a Jupyter notebook")
def a_like_that_is_sent_again_counts_once(recipe):
    async def like(app, reader):
        async with app.lifespan(app.app) as state:
            return await app.like("7", reader, SimpleNamespace(state=SimpleNamespace(**state)))

    recipe.define()
    counts = recipe.burst(18, lambda app, n: wait(like(app, f"reader {n // 3}")))
    assert 1 <= min(counts) <= max(counts) == 6
    notebook = recipe.at(RECIPES, "Using the store in a Jupyter notebook").first
    notebook.run()
    assert len(notebook.found["7"].one()) == 6


@promise(SHOP, "The web app", "Models and buckets", "The nightly job")
def the_shop_sells_its_stock_once_and_ships_each_order_once(recipe):
    def buy(app, number):
        return app.check_out(carts[number // 2].version, app.store, f"user{number // 2}").id

    app = recipe.define()
    together(partial(each.create_indexes, each.store) for each in recipe.programs)
    models = recipe.at(SHOP, "Models and buckets")
    models.define()
    models.burst(3, lambda app, n: app.restock(app.store, "tea", 1))
    carts = recipe.burst(5, lambda app, n: app.set_quantity("tea", 1, app.store, f"user{n}"))
    orders = successes(recipe.burst(10, buy, catch=HTTPException))  # Everybody clicks twice.
    assert (len(orders), len(set(orders)), app.stock(app.store).get("tea").one()) == (6, 3, 0)
    job = recipe.at(SHOP, "The nightly job")
    job.define()
    shipped = job.burst(CLIENTS, lambda app, n: app.ship_orders(app.store), catch=Locked)
    assert sum(successes(shipped)) == 3


@promise(SHOP, "The web app")
def the_shop_gives_a_name_to_one_user_and_a_logout_is_final(recipe):
    def sign_up(app, number):
        app.hash_password = lambda password, salt: password  # scrypt takes real time.
        login = app.Login(name="ann", password=f"the password of {number}")
        app.sign_up(login, app.store)
        return app.hash_token(app.log_in(login, app.store))

    def use(app, number):
        return (app.log_out if number == 4 else app.current_user)(app.store, key)

    app = recipe.define()
    (key,) = successes(recipe.burst(8, sign_up, catch=HTTPException))
    recipe.burst(8, use, catch=HTTPException)
    with pytest.raises(HTTPException, match="401"):
        app.current_user(app.store, key)


@promise(SHOP, "The stock report")
def sold_and_remaining_units_add_up_during_checkouts(recipe):
    def buy(app, number):
        cart = app.set_quantity("tea", 1, app.store, f"user{number}")
        app.check_out(cart.version, app.store, f"user{number}")

    def audit():
        return {sum(report.sold_and_left(report.store)["tea"]) for _ in range(5)}

    report, shop = recipe.define(), recipe.at(SHOP, "The web app")
    shop.define().stock(shop.first.store).overwrite("tea", 9)
    assert together([audit, partial(shop.burst, 6, buy)])[0] == {9}
    assert report.sold_and_left(report.store) == {"tea": (6, 3)}


@promise("develop/snapshots.md", "Summing all orders consistently")
def the_revenue_matches_the_seats_during_sales(recipe):
    def sell_and_report(app, number):
        sleep(number * 0.003)
        for row in range(3):
            app.store.transaction(partial(app.sell, f"{row}/{number}", "ann"))
            with app.store.snapshot(app.orders, app.seats) as snap:
                sold, revenue = app.report(snap)
            assert revenue == 40 * sold > 40 * row

    recipe.define()
    recipe.burst(CLIENTS, sell_and_report)


# --- strong buckets, transactions and locks -----------------------------------------------------


@promise(STRONG, "Compare-and-set")
def a_seat_is_taken_once_and_order_numbers_are_unique(recipe):
    app = recipe.define()
    recipe.burst(CLIENTS, lambda app, n: app.run("seen ="))
    taken = recipe.burst(CLIENTS, lambda app, n: app.run("seats.put"), catch=ConditionFailed)
    assert len(successes(taken)) == 1
    app.run("seats.put('left'")
    printed = recipe.burst(CLIENTS, lambda app, n: app.run("seats.update", "print"))
    assert sorted(int(line.split()[-1]) for (line,) in printed) == list(range(1, CLIENTS + 1))
    assert app.seats.get("left").one() == 40 - CLIENTS


@promise(STRONG, "Keeping a counter within bounds")
def stock_never_goes_below_zero(recipe):
    app = recipe.define()
    recipe.burst(3, lambda app, n: app.run("tea.add(3)"))
    sold = recipe.burst(12, lambda app, n: app.run("print"), catch=ConditionFailed)
    assert (len(successes(sold)), app.tea.value()) == (4, 1)


@promise(STRONG, "Making a temporary reservation permanent")
def one_hold_becomes_a_permanent_sale(recipe):
    app = recipe.define()
    app.store.admin.set_bucket("strong/seats", ttl=900)
    sold = together((each.run for each in recipe.programs), catch=ConditionFailed)
    assert successes(sold) == [output_of(recipe)]
    assert (app.seats.get("14C").one(), app.seats.ttl("14C")) == ("sold to carol", None)


@promise(TRANSACTIONS, "Turning a hold into a sale")
def a_seat_is_sold_once_and_stays_sold(recipe):
    def buy(app, number):
        app.hold("14C", f"customer {number}")
        return app.store.transaction(partial(app.sell, "14C", f"customer {number}"))

    app = recipe.define()
    assert len(successes(recipe.burst(8, buy, catch=ConditionFailed))) == 1
    assert (app.seats.get("14C").exists, app.seats.ttl("14C"), app.orders.count()) == (
        True,
        None,
        1,
    )
    app.hold("15C", "late")
    app.seats.expire("15C", 0.01)
    sleep(1)
    with pytest.raises(LookupError):
        app.store.transaction(partial(app.sell, "15C", "late"))


@promise(MODELLING, "Unique constraints")
def an_address_belongs_to_one_user(recipe):
    printed = together(program.run for program in recipe.programs)
    too_late = [line for lines in printed for line in lines]
    assert len(too_late) == 2 * CLIENTS - 1
    assert all(line.endswith("ann has it") for line in too_late)


@promise(TRANSACTIONS, "Transferring credits")
def credits_are_neither_overdrawn_nor_lost(recipe):
    app = recipe.define()
    app.run("accounts.overwrite")
    left = recipe.burst(8, lambda app, n: app.store.transaction(app.transfer), catch=ValueError)
    assert (sorted(successes(left)), app.accounts.get("bob").one().balance) == ([5, 15], 20)


@promise(TRANSACTIONS, "Registering a unique name with its profile")
def a_name_has_one_owner_with_a_profile(recipe):
    def register(app, number):
        return app.store.transaction(partial(app.register, f"u{number}", "ann"))

    app = recipe.define()
    assert sum(recipe.burst(8, register)) == 1
    assert list(app.users.scan()) == [app.names.get("ann").one()]


@promise(TRANSACTIONS, "Placing an order and taking its stock")
def a_repeated_order_takes_its_stock_once(recipe):
    async def order(app, order_id):
        async with app.open_store() as store:
            await app.place_order(store, order_id, {"tea": 2, "pot": 1})

    store = recipe.define().store
    stock = store.bucket("strong/stock")
    stock.overwrite_many({"tea": 5, "pot": 3})
    placed = recipe.burst(8, lambda app, n: wait(order(app, f"o{n // 2}")), catch=LookupError)
    assert (len(successes(placed)), store.bucket("strong/orders").count()) == (4, 2)
    assert [stock.get(item).one() for item in ("tea", "pot")] == [1, 1]


@promise(TUTORIAL, "4. Plan hours in a transaction")
def the_same_hours_are_never_spent_twice(recipe):
    app = recipe.define()
    app.run("hours.overwrite")
    assert recipe.burst(8, lambda app, n: app.plan(f"t{n % 2}", 3)).count("planned") == 3
    assert sum(found.one() for found in app.hours.scan(values=True)) == 10


@promise(LOCKS, "Acquiring and releasing a lock")
def each_program_gets_the_lock_and_nobody_else_meanwhile(recipe):
    for printed in together(program.run for program in recipe.programs):
        assert [line[:7] for line in printed] == ["ours fo", "held by"]
    assert len({program.lease.token for program in recipe.programs}) == CLIENTS


@promise(LOCKS, "Protecting a resource with a fencing token")
def a_paused_holder_cannot_overwrite_a_later_report(recipe):
    def report(each, number):
        sleep(number * 0.1)
        with suppress(WrongState), each.store.lock("report", ttl=1) as lease:
            sleep(0 if number else 4)  # The first holder is paused beyond its lease.
            accepted[number] = app.write("monday", f"by {number}", lease.token)

    app, accepted = recipe.first.define(), {}
    with closing(app.reports):
        app.run("reports.execute")
        recipe.burst(CLIENTS, report)
    assert accepted == {number: number > 0 for number in range(CLIENTS)}


# --- scans and feeds ----------------------------------------------------------------------------


@promise(MODELLING, "Chat history")
def no_message_of_a_chat_is_lost(recipe):
    together(program.run for program in recipe.programs)
    messages = list(recipe.first.chat.scan("kitchen/", values=True))
    assert [len(each.siblings) for each in messages] == [1] * 2 * CLIENTS


@promise(MODELLING, "Pagination in a web app")
def pages_neither_skip_nor_repeat_an_order_while_others_arrive(recipe):
    def read_pages():
        keys, query = [], ""
        while query is not None:
            page = app.app.test_client().get(f"/orders/ann{query}").json
            keys += page["orders"]
            query = page["after"] and f"?after={page['after']}"
        return keys

    def write(each):
        for number in range(1, 100, 10):
            each.orders.overwrite(f"ann/{number:03}", "new")

    app, old = recipe.define(), [f"ann/{number:03}" for number in range(98, -1, -2)]
    app.orders.overwrite_many(dict.fromkeys(old, "old"))
    keys, *_ = together([read_pages, *(partial(write, each) for each in recipe.programs[1:])])
    assert keys == sorted({*keys, *old}, reverse=True)


@promise(MODELLING, "Deleting all of a user's data")
def only_the_orders_of_that_user_are_deleted(recipe):
    app = recipe.define()
    app.orders.overwrite_many({f"{name}/{n}": n for name in ("ann", "anna") for n in range(10)})
    together(program.run for program in recipe.programs)
    assert sorted(app.orders.scan()) == [f"anna/{n}" for n in range(10)]


def change_carts(recipe, reader):
    """Run ``reader`` while other clients write and delete carts. Return the final carts."""

    def change(app, number):
        carts = app.store.bucket("carts", codec="json")
        for step in range(6):
            key = f"ann/{(number + step) % 5}"
            carts.delete(key) if step == 4 else carts.overwrite(key, list(range(number + step)))

    together([reader, partial(recipe.burst, CLIENTS, change)])
    carts = recipe.first.store.bucket("carts", codec="json")
    return {found.key: found.values for found in carts.scan(values=True)}


@promise(FEED, "Storing the cursor with your results")
def the_table_catches_up_with_concurrent_writers(recipe):
    def copy():
        for _ in range(3):
            app.copy(app.store.bucket("carts", codec="json"))

    app = recipe.first
    app.run("import sqlite3", "db =", "db.execute('CREATE TABLE IF NOT EXISTS carts", "def copy")
    with closing(app.db):
        app.run("db.execute('CREATE TABLE IF NOT EXISTS progress")
        carts = change_carts(recipe, copy)
        copy()
        rows = dict(app.db.execute("SELECT * FROM carts"))
    assert rows == {key: len(set().union(*values)) for key, values in carts.items()}


@promise(FEED, "Live updates for many browser tabs")
def a_tab_that_reconnects_gets_the_changes_that_it_has_missed(recipe):
    async def follow(seconds):
        async def send(message):
            shown[message["key"]] = message["values"]
            cursors.append(message["cursor"])

        carts = recipe.sim.store.bucket("carts", codec="json")
        with trio.move_on_after(seconds):
            await app.push_updates(carts, "ann", send, cursors[-1])

    app, shown, cursors = recipe.define(), {}, [None]
    carts = change_carts(recipe, lambda: wait(follow(0.03)))
    wait(follow(2))
    assert {key: values for key, values in shown.items() if values} == carts


@promise(FEED, "Sending changes to Kafka")
def the_topic_gets_the_last_value_of_each_key_despite_a_failure(recipe):
    def send(topic, key, value):
        def acknowledge():
            if next(failures, False):
                raise ConnectionError("the brokers are down")
            compacted[key.decode()] = value

        return SimpleNamespace(get=acknowledge)

    def forward():
        with trio.move_on_after(2):  # noqa: ASYNC100 - the synchronous calls wait in trio
            while True:
                with suppress(ConnectionError):
                    app.forward(bucket, SimpleNamespace(send=send), "carts", Path("cursor"))

    app, compacted, failures = recipe.define(), {}, iter([False, False, True])
    bucket = app.store.bucket("carts", codec="raw", resolver="last_write_wins")
    change_carts(recipe, forward)
    stored = {found.key: found.one() for found in bucket.scan(values=True)}
    assert {key: value for key, value in compacted.items() if value is not None} == stored


@pytest.mark.slow
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", CHECKS)
def test_a_recipe_keeps_its_promise(name, seed, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    simulate(*CHECKS[name], seed)


def test_each_example_has_a_check_or_a_reason():
    pages = [path for folder in ("develop", "learn") for path in (DOCS / folder).glob("*.md")]
    names = {str(path.relative_to(DOCS)) for path in pages}
    sections = {
        (page, heading) for page in names - NOT_CHECKED.keys() for heading in examples_in(page)
    }
    excused = NOT_CHECKED.keys() - names
    assert sections == COVERED | excused
    assert not COVERED & excused
