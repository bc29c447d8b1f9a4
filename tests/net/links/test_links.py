"""Links to several addresses: dialled, kept, and dialled again with backoff."""

from __future__ import annotations

from contextlib import asynccontextmanager, suppress
from functools import partial
from itertools import pairwise

import pytest
import trio
import trio.testing
from msgspec.structs import replace

from builders import build_links, build_listener
from dynamo_py.errors import DeadlineExceeded, DynamoError, NodeUnavailable
from dynamo_py.net.links.dialing import BACKOFF_FIRST_S, BACKOFF_MAX_S, NEXT_ENDPOINT_S
from dynamo_py.net.links.link import SILENT_S, SUSPECT_AFTER_S, NoTimestamps, OnReply, one_by_one
from dynamo_py.net.links.links import Links
from dynamo_py.net.links.listener import Listener
from dynamo_py.net.links.on_demand import IDLE_CHECK_S, IDLE_S, IDLE_S_MAX, QUEUED_MAX, DemandLimits
from dynamo_py.net.links.outgoing_links import PROBE_GRACE_S, SWEEP_S
from dynamo_py.net.links.trio_link import Link
from dynamo_py.net.tcp.sockets import HandshakeRefused
from dynamo_py.runtime.environment import Environment
from dynamo_py.wire.client.cluster import GetRing
from dynamo_py.wire.frames import STALE_RING, Frame
from dynamo_py.wire.handshake import CLIENT, PEER, hello_from_client, hello_from_peer
from dynamo_py.wire.messages import NUMBERS, Done, Message, Welcome
from dynamo_py.wire.peer.membership import GetTable, Gossip

HOME = "n1:1"


class Server:
    """The client port of a node, which can be stopped and started again."""

    def __init__(self, network, identity, nursery: trio.Nursery) -> None:
        self._network = network
        self._identity = identity
        self._nursery = nursery
        self._scope = trio.CancelScope()
        self.requests: list[Frame] = []
        self.is_silent = False
        self.answers_probes = True
        self.flags = 0

    async def start(self, address: str = HOME, role: str = CLIENT) -> None:
        self._scope = trio.CancelScope()
        listener = build_listener(
            await self._network.listen(address),
            role=role,
            identity=lambda: self._identity,
            monotonic=trio.current_time,
            timestamps=NoTimestamps(),
            handle=one_by_one(self._handle),
        )
        self._nursery.start_soon(self._run, listener, self._scope)

    async def stop(self) -> None:
        self._scope.cancel()
        await trio.testing.wait_all_tasks_blocked()

    async def _run(self, listener: Listener, scope: trio.CancelScope) -> None:
        with scope:
            await listener.run()

    def _handle(self, link: Link, frame: Frame) -> None:
        self.requests.append(frame)
        is_probe = frame.number == NUMBERS[GetRing]
        if self.answers_probes if is_probe else not self.is_silent:
            link.reply_all([(frame.request_id, Done(), self.flags)])


class World:
    """The links of a client, and one server."""

    def __init__(self, links: Links, server: Server) -> None:
        self.links = links
        self.server = server
        self.lost: list[str] = []
        self.stale = 0


@pytest.fixture
def new_world(network, environment, identity):
    @asynccontextmanager
    async def new_world(*, cluster: str | None = None, probe: Message | None = None):
        world: World

        def on_stale() -> None:
            world.stale += 1

        links = build_links(
            environment,
            hello=lambda address: hello_from_client(cluster, "shop"),
            timestamps=NoTimestamps(),
            handle=lambda link, frames: None,
            on_lost=lambda address: world.lost.append(address),
            on_stale_ring=on_stale,
            probe=probe,
        )
        async with trio.open_nursery() as nursery:
            world = World(links, Server(network, identity, nursery))
            nursery.start_soon(links.run)
            yield world
            links._check()
            nursery.cancel_scope.cancel()

    return new_world


async def test_a_link_is_refused_if_another_node_answers_at_the_address(new_world, identity):
    async with new_world() as world:
        expected = bytes(16)
        world.links._node_at = lambda address: expected
        await world.server.start()
        with pytest.raises(NodeUnavailable, match="another node, n1, answers"):
            await world.links.wait_connected(HOME)
        expected = identity.node
        world.links.hurry(HOME)
        await world.links.wait_connected(HOME)


async def test_an_unexpected_error_in_a_handshake_ends_that_connection_alone(new_world):
    unexpected: list[Exception] = []
    faults = [KeyError("odd")]

    def look_at(address: str, welcome: Welcome) -> None:
        if faults:
            raise faults.pop()

    async with new_world() as world:
        world.links._owner = world.links._owner._replace(on_unexpected=unexpected.append)
        world.links._on_welcome = look_at
        await world.server.start()
        with pytest.raises(NodeUnavailable, match="unexpected error"):
            await world.links.wait_connected(HOME)
        world.links.hurry(HOME)
        await world.links.wait_connected(HOME)
    assert [type(error) for error in unexpected] == [KeyError]


@pytest.fixture
def name(environment, network):
    """``name(*places)``: the links find these for every address; ``"mute:1"`` never answers."""

    def name(*places: str) -> Environment:
        async def look_up(address: str) -> tuple[str, ...]:
            return places

        return replace(environment, look_up=look_up)

    return name


@pytest.mark.parametrize(
    "others", [["off:1"], ["mute:1"], ["closed:1"], ["mute:1", "closed:1", "off:1", "mute:1"]]
)
async def test_of_the_addresses_of_a_name_the_first_that_answers_is_used(
    new_world, name, network, others, autojump_clock
):
    async with new_world() as world:
        network.cut_off.add("off:1")
        await network.listen("mute:1")
        await world.server.start()
        world.links._environment = name(*others, HOME)
        await world.links.wait_connected("store:1")
        assert trio.current_time() <= NEXT_ENDPOINT_S * len(others)
        await trio.testing.wait_all_tasks_blocked()
        *lost, made = network.connections
        assert all(connection.is_closed for connection in lost)
        assert not made.is_closed


async def test_if_no_address_of_a_name_answers_the_error_says_what_a_node_has_said(
    new_world, name, network, autojump_clock
):
    async with new_world(cluster="another") as world:
        network.cut_off.add("off:1")
        await world.server.start()
        world.links._environment = name("off:1", HOME, "closed:1")
        with pytest.raises(NodeUnavailable, match="another"):
            await world.links.wait_connected("store:1")


async def test_an_attempt_that_ends_while_several_addresses_are_tried_leaves_nothing_open(
    new_world, name, network, autojump_clock
):
    async with new_world() as world:
        await network.listen("mute:1")
        world.links._environment = name("mute:1", "mute:1", "mute:1")
        world.links.keep(["store:1"])
        await trio.sleep(2.5 * NEXT_ENDPOINT_S)
        assert len(network.connections) == 3
        world.links.keep([])
        await trio.testing.wait_all_tasks_blocked()
        assert all(connection.is_closed for connection in network.connections)


async def test_a_request_to_a_node_is_answered(new_world):
    async with new_world() as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        assert world.links.is_connected(HOME)
        assert await world.links.ask(HOME, GetTable(), wait_s=5) == Done()


async def test_a_request_that_is_meant_for_one_node_goes_to_no_other_at_its_address(
    new_world, identity
):
    async with new_world() as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        assert await world.links.ask(HOME, GetTable(), wait_s=5, node=identity.node) == Done()
        with pytest.raises(NodeUnavailable, match="another node answers there") as caught:
            await world.links.ask(HOME, GetTable(), wait_s=5, node=bytes(16))
        assert caught.value.outcome == "not_applied"
        assert len(world.server.requests) == 1


async def test_a_request_without_a_link_fails_at_once_and_makes_one(new_world):
    async with new_world() as world:
        await world.server.start()
        given: list[Message | DynamoError] = []
        world.links.request(HOME, GetTable(), wait_s=5, on_reply=given.append)
        (error,) = given
        assert isinstance(error, NodeUnavailable)
        assert error.outcome == "not_applied"
        assert error.reasons == {HOME: "not connected yet"}
        world.links.tell(HOME, Gossip(b"dropped"))
        await world.links.wait_connected(HOME)
        world.links.tell(HOME, Gossip(b"sent"))
        await world.links.ask(HOME, GetTable(), wait_s=5)
        assert len(world.server.requests) == 2


async def test_waiting_for_a_node_that_is_down_raises_the_reason(new_world):
    async with new_world() as world:
        with pytest.raises(NodeUnavailable) as caught:
            await world.links.wait_connected(HOME)
        assert caught.value.reasons == {HOME: "connection refused"}
        assert caught.value.outcome == "not_applied"
        assert world.lost == [HOME]


async def test_waiting_for_a_node_that_refuses_raises_its_reason(new_world):
    async with new_world(cluster="other") as world:
        await world.server.start()
        with pytest.raises(NodeUnavailable, match="belongs to cluster 'dynamo'"):
            await world.links.wait_connected(HOME)


async def test_pauses_between_attempts_to_connect_grow_to_a_bound(
    new_world, network, autojump_clock
):
    async with new_world() as world:
        world.links.keep([HOME])
        await trio.sleep(20)
        moments = [at for at, _ in network.dialled]
        pauses = [later - earlier for earlier, later in pairwise(moments)]
        assert all(BACKOFF_FIRST_S / 2 <= pause <= BACKOFF_MAX_S for pause in pauses)
        assert pauses[0] < 0.2
        assert min(pauses[10:]) >= BACKOFF_MAX_S / 2
        assert len(set(pauses)) > 10  # At random, so that clients do not dial in step.


async def test_a_link_is_made_again_after_the_node_restarts(new_world, autojump_clock):
    async with new_world() as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        for _ in range(3):
            await world.server.stop()
            assert not world.links.is_connected(HOME)
            await trio.sleep(30)
            await world.server.start()
            began = trio.current_time()
            with suppress(NodeUnavailable):
                await world.links.wait_connected(HOME)
            assert trio.current_time() - began <= BACKOFF_MAX_S + 0.1
            assert await world.links.ask(HOME, GetTable(), wait_s=5) == Done()


async def test_hurry_dials_without_waiting_for_the_backoff(new_world, network, autojump_clock):
    async with new_world() as world:
        world.links.keep([HOME])
        await trio.sleep(20)
        before = len(network.dialled)
        world.links.hurry(HOME)
        await trio.testing.wait_all_tasks_blocked()
        assert len(network.dialled) == before + 1


async def test_a_node_that_was_cut_off_is_dialled_again_once_another_one_is_reached(
    new_world, network, autojump_clock
):
    async with new_world() as world:
        network.cut_off.add("away:1")
        world.links.keep([HOME, "away:1"])
        await trio.sleep(0.5)
        network.cut_off.clear()
        await world.server.start("away:1")
        await world.server.start()
        world.links.hurry(HOME)
        healed_s = trio.current_time()
        await world.links.wait_connected("away:1")
        assert trio.current_time() == healed_s


async def test_open_requests_fail_when_the_node_stops(new_world):
    async with new_world() as world:
        await world.server.start()
        world.server.is_silent = True
        await world.links.wait_connected(HOME)
        given: list[Message | DynamoError] = []
        for _ in range(5):
            world.links.request(HOME, GetTable(), wait_s=50, on_reply=given.append)
        await trio.testing.wait_all_tasks_blocked()
        await world.server.stop()
        assert [type(error) for error in given] == [NodeUnavailable] * 5
        assert HOME in world.lost


async def test_a_request_without_an_answer_ends_at_its_deadline(new_world, autojump_clock):
    async with new_world() as world:
        await world.server.start()
        world.server.is_silent = True
        await world.links.wait_connected(HOME)
        for wait_s in (0.2, 3.0):
            began = trio.current_time()
            with pytest.raises(DeadlineExceeded):
                await world.links.ask(HOME, GetTable(), wait_s=wait_s)
            assert wait_s <= trio.current_time() - began <= wait_s + 2 * SWEEP_S
        assert world.links.is_connected(HOME)


async def test_a_request_with_an_earlier_deadline_than_older_ones_ends_on_time(
    new_world, autojump_clock
):
    async with new_world() as world:
        await world.server.start()
        world.server.is_silent = True
        await world.links.wait_connected(HOME)
        began = trio.current_time()
        ended: dict[float, float] = {}

        def end(wait_s: float, reply: Message | DynamoError) -> None:
            assert isinstance(reply, DeadlineExceeded)
            ended[wait_s] = trio.current_time() - began - wait_s

        waits_s = (50.0, 5.0, 5.0 - SWEEP_S / 2, 0.3)
        for wait_s in waits_s:
            world.links.request(HOME, GetTable(), wait_s=wait_s, on_reply=partial(end, wait_s))
            await trio.testing.wait_all_tasks_blocked()
        await trio.sleep(2 * max(waits_s))
        assert len(ended) == len(waits_s)
        assert all(0 <= late_s <= 2 * SWEEP_S for late_s in ended.values())


async def test_a_request_made_when_another_times_out_ends_on_time(new_world, autojump_clock):
    async with new_world() as world:
        for address in (HOME, "n2:1"):
            await world.server.start(address)
            await world.links.wait_connected(address)
        world.server.is_silent = True
        ended_s: list[float] = []

        def end(reply: Message | DynamoError) -> None:
            ended_s.append(trio.current_time())

        def ask(address: str, on_reply: OnReply) -> None:
            world.links.request(address, GetTable(), wait_s=2.0, on_reply=on_reply)

        def ask_instead(address: str, reply: Message | DynamoError) -> None:
            ask(address, end)

        for address, other in ((HOME, "n2:1"), ("n2:1", HOME)):
            began = trio.current_time()  # The sweep reaches the other link earlier, or later.
            ask(address, partial(ask_instead, other))
            await trio.sleep(3600)
            assert ended_s.pop() - began == pytest.approx(4.0, abs=0.1)


async def test_a_link_without_any_answer_is_replaced(new_world, autojump_clock):
    async with new_world(probe=GetRing()) as world:
        for address in (HOME, "n2:1"):
            await world.server.start(address)
            await world.links.wait_connected(address)
        world.server.is_silent, world.server.answers_probes = True, False
        began = trio.current_time()
        with pytest.raises(NodeUnavailable, match="answers new connections only"):
            await world.links.ask(HOME, GetTable(), wait_s=60)
        assert trio.current_time() - began == pytest.approx(
            SUSPECT_AFTER_S + PROBE_GRACE_S, abs=0.1
        )
        world.server.is_silent = False
        await trio.sleep(BACKOFF_MAX_S)
        assert sorted(world.lost) == [HOME, "n2:1"], "both links were tested"
        assert await world.links.ask(HOME, GetTable(), wait_s=5) == Done()


async def test_a_link_whose_node_has_stopped_is_closed(new_world, network, autojump_clock):
    async with new_world(probe=GetRing()) as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        world.server.is_silent, world.server.answers_probes = True, False
        del network.listening[HOME]
        began = trio.current_time()
        with pytest.raises(NodeUnavailable, match="was silent for 5 s"):
            await world.links.ask(HOME, GetTable(), wait_s=60)
        assert trio.current_time() - began == pytest.approx(SILENT_S, abs=0.5)


async def test_a_slow_request_does_not_end_a_link_whose_node_answers_probes(
    new_world, autojump_clock
):
    async with new_world(probe=GetRing()) as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        world.server.is_silent = True
        with pytest.raises(DeadlineExceeded):
            await world.links.ask(HOME, GetTable(), wait_s=60)
        assert world.lost == []
        assert 30 < len(world.server.requests) < 130


async def test_time_in_which_this_process_stood_still_does_not_end_a_link(new_world, environment):
    async with new_world(probe=GetRing()) as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        link = world.links._destinations[HOME].link
        world.server.is_silent = True
        world.links.request(HOME, GetTable(), wait_s=1000, on_reply=lambda reply: None)
        for now_s in (0.0, 100.0, 200.0):
            link.sweep(trio.current_time() + now_s)
        assert link.lost is None


async def test_a_machine_that_slept_is_answered_at_once(new_world, environment, autojump_clock):
    slept_s = 0.0
    environment.clock.monotonic = lambda: trio.current_time() - slept_s
    async with new_world() as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        await trio.sleep(60)
        slept_s = 60.0
        with pytest.raises(NodeUnavailable, match="have moved apart") as caught:
            await world.links.ask(HOME, GetTable(), wait_s=5)
        assert caught.value.outcome == "not_applied"
        await trio.sleep(BACKOFF_FIRST_S)
        assert await world.links.ask(HOME, GetTable(), wait_s=5) == Done()


async def test_links_are_held_to_the_kept_addresses_alone(new_world, network):
    async with new_world() as world:
        await world.server.start()
        await world.server.start("n2:1")
        world.links.keep([HOME, "n2:1"])
        await world.links.wait_connected(HOME)
        await world.links.wait_connected("n2:1")
        world.links.keep(["n2:1"])
        await trio.testing.wait_all_tasks_blocked()
        assert not world.links.is_connected(HOME)
        assert world.links.is_connected("n2:1")
        assert [c.remote for c in network.connections if c.is_closed] == [HOME]
        world.links.keep([])
        await trio.testing.wait_all_tasks_blocked()
        assert all(connection.is_closed for connection in network.connections)


async def test_dropping_an_address_ends_its_requests_at_once(new_world):
    """Its node may have been removed: no late reply of it may count."""
    async with new_world() as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        world.server.is_silent = True
        answers: list[object] = []
        world.links.request(HOME, GetTable(), wait_s=5, on_reply=answers.append)
        world.links.keep([])
        assert [str(answer) for answer in answers] == ["its address is no longer in use"]


async def test_waiting_for_an_address_that_is_dropped_ends(new_world, network):
    async with new_world() as world:
        await network.listen(HOME)  # It never answers the handshake.
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def wait() -> None:
                with pytest.raises(NodeUnavailable, match="no longer in use"):
                    await world.links.wait_connected(HOME)

            await trio.testing.wait_all_tasks_blocked()
            world.links.keep([])


async def test_a_stale_ring_flag_reaches_the_client(new_world):
    async with new_world() as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        await world.links.ask(HOME, GetTable(), wait_s=5)
        assert world.stale == 0
        world.server.flags = STALE_RING
        await world.links.ask(HOME, GetTable(), wait_s=5)
        assert world.stale == 1


async def test_nobody_waits_for_an_address_that_is_not_known(new_world):
    async with new_world() as world:
        world.links.keep([""])
        for _ in range(2):
            with pytest.raises(NodeUnavailable, match="not known yet"):
                await world.links.wait_connected("")


async def test_a_cancelled_request_does_not_disturb_the_next(new_world):
    async with new_world() as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        world.server.is_silent = True
        with trio.CancelScope() as scope:
            scope.cancel()
            await world.links.ask(HOME, GetTable(), wait_s=5)
        world.server.is_silent = False
        assert await world.links.ask(HOME, GetTable(), wait_s=5) == Done()


async def test_requests_after_a_broken_link_fail_with_its_reason(
    new_world, network, autojump_clock
):
    async with new_world() as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        await network.listening[HOME].accepted[0].send_all(b"\0\0\0\0")
        await trio.testing.wait_all_tasks_blocked()
        with pytest.raises(NodeUnavailable, match="not this protocol"):
            await world.links.ask(HOME, GetTable(), wait_s=5)


async def test_connecting_to_a_server_of_another_protocol_raises_the_reason(new_world, network):
    async with new_world() as world:
        listening = await network.listen(HOME)
        async with trio.open_nursery() as nursery:

            @nursery.start_soon
            async def answer() -> None:
                connection = await listening.accept()
                await connection.send_all(b"HTTP/1.1 400 Bad Request\r\n\r\n")

            with pytest.raises(NodeUnavailable, match="this port speaks HTTP"):
                await world.links.wait_connected(HOME)


async def test_a_request_to_a_member_without_a_known_address_fails_and_dials_nobody(new_world):
    async with new_world() as world:
        with pytest.raises(NodeUnavailable, match="its address is not known yet"):
            await world.links.wait_connected("")
        with pytest.raises(NodeUnavailable, match="its address is not known yet"):
            await world.links.ask("", GetRing(), wait_s=1)
        assert world.lost == []


# --- links on demand --------------------------------------------------------------------------


@pytest.fixture
def on_demand(new_world):
    @asynccontextmanager
    async def on_demand(**limits):
        async with new_world() as world:
            await world.server.start()
            world.links.keep([*(f"other{k}:1" for k in range(2000)), HOME], DemandLimits(**limits))
            yield world

    return on_demand


async def test_messages_open_only_their_own_link_and_keep_their_order(
    on_demand, autojump_clock, network
):
    async with on_demand() as world:
        world.links.hurry("other1:1")
        world.links.dial_again("other2:1")
        world.links.tell(HOME, Gossip(b""))
        assert await world.links.ask(HOME, GetTable(), wait_s=1) == Done()
        assert [f.number for f in world.server.requests] == [NUMBERS[Gossip], NUMBERS[GetTable]]
        assert [address for _, address in network.dialled] == [HOME]
        await trio.sleep(IDLE_S + 2 * IDLE_CHECK_S)
        assert network.connections[0].is_closed
        assert world.links.is_reachable(HOME)
        assert not world.lost


async def test_a_request_succeeds_at_the_moment_when_its_link_is_closed(
    on_demand, autojump_clock, new_answers
):
    async with on_demand() as world:
        await world.links.ask(HOME, GetTable(), wait_s=1)
        link, answers = world.links.link_to(HOME), new_answers()
        end = link._end
        link._end = lambda: (
            end(),
            world.links.request(HOME, GetTable(), wait_s=1, on_reply=answers.of("racing")),
        )
        await answers.wait(1)
        assert answers.given == {"racing": Done()}
        assert not world.lost


async def test_a_pending_request_keeps_its_link_open(on_demand, autojump_clock):
    async with on_demand() as world:
        world.server.is_silent = True
        with pytest.raises(DeadlineExceeded):
            await world.links.ask(HOME, GetTable(), wait_s=2 * IDLE_S_MAX)


async def test_a_link_that_is_needed_regularly_stays_open(on_demand, autojump_clock, network):
    async with on_demand() as world:
        for _ in range(10):
            await world.links.ask(HOME, GetTable(), wait_s=1)
            await trio.sleep(IDLE_S_MAX / 2)
        assert len(network.dialled) == 2
        await trio.sleep(IDLE_S_MAX)
        assert not world.links.connected()


@pytest.mark.parametrize(("limits", "wait_s"), [({"dial_s": 0.25}, 5), ({}, 0.25)])
async def test_a_dead_node_delays_only_the_first_request(
    on_demand, autojump_clock, network, limits, wait_s
):
    async with on_demand(**limits) as world:
        network.cut_off.add(HOME)
        for expected_s in (0.25, 0, 0):
            started_s = trio.current_time()
            with pytest.raises(NodeUnavailable) as raised:
                await world.links.ask(HOME, GetTable(), wait_s=wait_s)
            assert raised.value.outcome == "not_applied"
            assert trio.current_time() - started_s == pytest.approx(expected_s, abs=2 * SWEEP_S)
            await trio.sleep(3)
        network.cut_off.clear()
        await trio.sleep(60)
        assert len(network.dialled) == 3, "only requests start dials"
        await world.links.ask(HOME, GetTable(), wait_s=1)
        assert len(world.server.requests) == 1


async def test_a_waiting_request_is_not_sent_to_another_node(on_demand, autojump_clock):
    async with on_demand() as world:
        with pytest.raises(NodeUnavailable, match="another node answers"):
            await world.links.ask(HOME, GetTable(), wait_s=1, node=bytes(16))
        assert not world.server.requests


async def test_waiting_requests_are_bounded_and_end_with_their_address(on_demand, autojump_clock):
    async with on_demand() as world:
        errors: list = []
        for _ in range(QUEUED_MAX + 1):
            world.links.request(HOME, GetTable(), wait_s=1, on_reply=errors.append)
        assert len(errors) == 1
        world.links.keep([], DemandLimits())
        assert [error.outcome for error in errors] == ["not_applied"] * (QUEUED_MAX + 1)


async def test_a_link_beyond_the_limit_replaces_an_idle_link(on_demand, autojump_clock):
    async with on_demand(links_max=1) as world:
        await world.server.start("other1:1")
        for address in (HOME, "other1:1", HOME):
            await world.links.ask(address, GetTable(), wait_s=1)
            assert world.links.connected() == [address]
            await trio.sleep(1)


async def test_a_cluster_that_becomes_small_reopens_its_links(on_demand, autojump_clock):
    async with on_demand() as world:
        await world.links.ask(HOME, GetTable(), wait_s=1)
        await trio.sleep(IDLE_S_MAX)
        world.links.keep([HOME])
        await trio.sleep(2 * IDLE_S_MAX)
        assert world.links.is_connected(HOME)


@pytest.mark.parametrize(
    ("first", "second", "is_same"), [("a", "a", True), ("a", "b", False), ("", "", False)]
)
async def test_a_restart_is_noticed_without_a_link(
    on_demand, autojump_clock, identity, first, second, is_same
):
    async with on_demand() as world:
        await world.server.stop()
        await world.server.start(role=PEER)
        world.links._hello = partial(hello_from_peer, replace(identity, node=bytes(16), name="n2"))
        watches = []
        for process in (first, second):
            world.server._identity = replace(identity, process=process)
            watches.append(world.links.watch_process(HOME))
            await world.links.ask(HOME, GetTable(), wait_s=1)
            await trio.sleep(2 * IDLE_S_MAX)
        assert [watch() for watch in watches] == [is_same, True]


async def test_a_node_that_is_busy_with_handshakes_is_neither_suspected_nor_hurried(
    on_demand, autojump_clock
):
    async with on_demand() as world:
        connect, attempts = world.links._connect, []

        async def refuse(address, endpoint):
            attempts.append(address)
            raise HandshakeRefused("busy")

        world.links._connect = refuse
        world.links.open(HOME)
        for _ in range(600):
            world.links.hurry(HOME)
            world.links.dial_again(HOME)
            await trio.sleep(0.1)
        assert world.lost == []
        assert 15 <= len(attempts) <= 35  # The backoff lasts from 2 to 4 s.
        world.links._connect = connect
        await world.links.wait_connected(HOME)


async def test_a_slow_handshake_of_a_large_cluster_is_not_started_again(on_demand, autojump_clock):
    async with on_demand() as world:
        links, connect = world.links, world.links._connect

        async def connect_slowly(address, endpoint):
            await trio.sleep(3)
            return await connect(address, endpoint)

        await world.server.stop()
        with pytest.raises(NodeUnavailable):
            await links.wait_connected(HOME)
        await world.server.start()
        links._connect = connect_slowly
        for _ in range(8):
            links.hurry(HOME)
            links.dial_again(HOME)
            await trio.sleep(0.5)
        assert links.is_connected(HOME)


async def test_many_silent_links_of_a_large_cluster_cause_one_handshake(
    new_world, autojump_clock, network
):
    async with new_world(probe=GetRing()) as world:
        addresses = [f"n{number}:1" for number in range(8)]
        world.links.keep(addresses, DemandLimits())
        world.server.is_silent, world.server.answers_probes = True, False
        for address in addresses:
            await world.server.start(address)
            await world.links.wait_connected(address)
        dials = []

        async def never_connect(address, endpoint):
            dials.append(address)
            await trio.sleep_forever()

        world.links._connect = never_connect
        for address in addresses:
            world.links.request(address, GetTable(), wait_s=60, on_reply=lambda reply: None)
        await trio.sleep(SILENT_S - 1)
        assert len(dials) == 1


async def test_a_link_is_dialled_with_backoff_while_it_leads_to_another_than_the_expected_node(
    new_world, network, identity, autojump_clock
):
    async with new_world() as world:
        await world.server.start()
        await world.links.wait_connected(HOME)
        link = world.links.link_to(HOME)
        for expected in (None, identity.node):  # A client expects no particular node.
            world.links._node_at = {HOME: expected}.get
            world.links.keep([HOME])
            assert link.lost is None
        world.links._node_at = {HOME: bytes(16)}.get
        world.links.keep([HOME])
        await trio.sleep(10)
        assert not world.links.is_connected(HOME)
        assert 5 < len(network.dialled) < 30
        world.links._node_at = {HOME: identity.node}.get
        await trio.sleep(2)
        assert world.links.is_connected(HOME)
