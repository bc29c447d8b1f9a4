"""One node, event by event; `test_simulation.py` has whole clusters."""

from __future__ import annotations

import random
from itertools import pairwise

import msgspec
import pytest

from gossip import (
    Action,
    Event,
    GossipConfig,
    GossipError,
    Leave,
    LinkLost,
    LinkMade,
    Member,
    MemberChanged,
    Message,
    Payload,
    Received,
    Send,
    SetPayload,
    State,
    Swim,
    Tick,
)
from gossip.members import PAYLOAD_BYTES_MAX, TOPIC_MAX, VERSION_MAX
from gossip.messages import (
    Ack,
    Body,
    Digest,
    Digests,
    Gossip,
    Nack,
    Ping,
    PingRequest,
    RangeDigests,
    States,
    TableSummary,
    Update,
)
from gossip.table import MemberTable

ME = Member(b"me", "me", "me:1")


def other(number: int, incarnation: int = 0, state: State = State.ALIVE) -> Member:
    return Member(bytes([number]), f"node-{number}", f"node-{number}:1", incarnation, state)


class Harness:
    """A node under test, its time, and its actions."""

    def __init__(
        self,
        *,
        peers: int = 0,
        me: Member = ME,
        cluster: bytes = b"cluster",
        seeds: tuple[str, ...] = (),
        partners: int = 0,
    ):
        self.now = 0.0
        # Push-pulls are rare, so that each test sees only the messages that it is about.
        self.core = Swim(
            config=GossipConfig(sync_interval_s=600.0, partners=partners),
            cluster=cluster,
            me=me,
            seeds=seeds,
            generator=random.Random(1),
            now=self.now,
        )
        self.actions: list[Action] = []
        for number in range(1, peers + 1):
            self.receive(other(number))
        self.actions.clear()

    def step(self, event: Event) -> list[Action]:
        actions = self.core.step(self.now, event)
        self.core._check()
        self.actions += actions
        return actions

    def receive(
        self,
        sender: Member,
        body: Body | None = None,
        *updates: Update,
        cluster: bytes = b"cluster",
    ) -> list[Action]:
        body = Gossip() if body is None else body
        return self.step(Received(Message(cluster, sender, body, updates)))

    def run_for(self, seconds: float) -> None:
        end = self.now + seconds
        while self.core.deadline <= end:
            self.now = self.core.deadline
            self.step(Tick())
        self.now = end

    def sent(self, kind: type[Body]) -> list[Send]:
        return [
            action
            for action in self.actions
            if isinstance(action, Send) and isinstance(action.message.body, kind)
        ]

    def state(self, number: int) -> State | None:
        known = {member.node: member for member in self.core.members()}.get(bytes([number]))
        return None if known is None else known.state


def sent_bodies(actions: list[Action]) -> list[Body]:
    return [action.message.body for action in actions if isinstance(action, Send)]


def pings(harness: Harness) -> list[Ping]:
    return [send.message.body for send in harness.sent(Ping) if isinstance(send.message.body, Ping)]


def test_a_node_alone_without_seeds_sends_nothing():
    harness = Harness()
    harness.run_for(300.0)
    assert harness.actions == []


def test_seeds_are_contacted_until_one_answers():
    harness = Harness(seeds=("seed:1", "me:1"))
    harness.run_for(2.0)
    assert {send.address for send in harness.sent(TableSummary)} == {"seed:1"}
    assert len(harness.sent(TableSummary)) >= 4
    harness.receive(Member(b"s", "s", "seed:1"))
    harness.actions.clear()
    # Short enough that the seed, which does not answer, is not yet down.
    harness.run_for(1.2)
    assert harness.sent(TableSummary) == []


def test_a_seed_is_contacted_again_when_its_member_has_another_address():
    harness = Harness(seeds=("seed:1",))
    harness.receive(Member(b"s", "s", "seed:1"))
    harness.run_for(0.3)
    harness.actions.clear()
    harness.receive(Member(b"s", "s", "moved:1", 1))
    harness.run_for(1.1)
    assert "seed:1" in {send.address for send in harness.sent(TableSummary)}


def test_the_first_contact_starts_a_push_pull():
    harness = Harness()
    harness.receive(other(1))
    harness.receive(other(2))
    assert [send.address for send in harness.sent(TableSummary)] == ["node-1:1"]


def test_messages_of_another_cluster_are_ignored():
    harness = Harness(peers=1)
    assert harness.receive(other(2), Ping(1, b""), cluster=b"another") == []
    assert harness.state(2) is None
    assert harness.core.statistics().other_cluster == 1


def test_messages_with_the_own_id_as_sender_are_ignored():
    harness = Harness(peers=1)
    assert harness.receive(ME, Ping(1, b"me")) == []
    assert harness.core.statistics().from_self == 1


def test_an_ack_goes_to_the_address_in_the_senders_record():
    harness = Harness(peers=1)
    moved = Member(bytes([1]), "node-1", "moved:1", 1)
    answer = [a for a in harness.receive(moved, Ping(77, b"me")) if isinstance(a, Send)]
    assert [(send.address, send.message.body) for send in answer] == [("moved:1", Ack(77))]


def test_a_ping_for_another_node_is_not_answered():
    harness = Harness(peers=1)
    assert sent_bodies(harness.receive(other(1), Ping(5, b"another"))) == []
    assert harness.core.statistics().misdirected == 1


def test_one_member_is_probed_each_period():
    harness = Harness(peers=2)
    for _ in range(8):
        harness.run_for(0.5)
        ping = pings(harness)[-1]
        harness.receive(other(ping.target[0]), Ack(ping.sequence))
    assert len(pings(harness)) == 8
    assert harness.core.statistics().probes_failed == 0


def test_a_member_that_answers_neither_directly_nor_to_helpers_is_suspect():
    harness = Harness(peers=5)
    harness.run_for(0.5)
    target = pings(harness)[0].target
    harness.run_for(0.3)
    requests = harness.sent(PingRequest)
    assert len(requests) == 3
    assert all(request.address != f"node-{target[0]}:1" for request in requests)
    assert harness.state(target[0]) is State.ALIVE
    harness.run_for(0.3)
    assert harness.state(target[0]) is State.SUSPECT


def test_the_target_is_pinged_again_when_helpers_are_asked():
    harness = Harness(peers=5)
    harness.run_for(0.5)
    (first,) = pings(harness)
    harness.run_for(0.25)
    assert pings(harness) == [first, first]
    harness.receive(other(first.target[0]), Ack(first.sequence))
    harness.run_for(0.25)
    assert harness.core.statistics().probes_failed == 0
    assert harness.state(first.target[0]) is State.ALIVE


def test_an_ack_through_a_helper_ends_the_probe():
    harness = Harness(peers=5)
    harness.run_for(0.5)
    ping = pings(harness)[0]
    harness.run_for(0.25)
    helper = harness.sent(PingRequest)[0].address
    number = int(helper.removeprefix("node-").removesuffix(":1"))
    harness.receive(other(number), Ack(ping.sequence))
    assert harness.core.statistics().probes_failed == 0
    harness.now += 0.2
    harness.step(Tick())
    assert harness.state(ping.target[0]) is State.ALIVE


def test_an_ack_from_a_node_that_was_not_asked_does_not_count():
    harness = Harness(peers=2)
    harness.run_for(0.5)
    ping = pings(harness)[0]
    not_asked = 1 if ping.target == bytes([2]) else 2
    harness.receive(other(not_asked), Ack(ping.sequence))
    assert harness.core.statistics().late_acks == 1


def test_a_helper_passes_the_ack_on():
    harness = Harness(peers=2)
    harness.receive(other(1), PingRequest(55, bytes([2]), "node-2:1"))
    ping = pings(harness)[0]
    answered = harness.receive(other(2), Ack(ping.sequence))
    assert Ack(55) in sent_bodies(answered)


def test_a_helper_sends_a_nack_when_it_gets_no_ack():
    harness = Harness(peers=2)
    harness.receive(other(1), PingRequest(55, bytes([2]), "node-2:1"))
    harness.run_for(0.25)
    assert [(send.address, send.message.body) for send in harness.sent(Nack)] == [
        ("node-1:1", Nack(55))
    ]


def test_helpers_that_answer_nothing_stretch_the_timeouts():
    harness = Harness(peers=5)
    harness.run_for(1.1)
    assert harness.core.statistics().local_health > 1


def test_helpers_that_send_nacks_do_not_stretch_the_timeouts():
    harness = Harness(peers=5)
    harness.run_for(0.5)
    ping = pings(harness)[0]
    harness.run_for(0.25)
    for request in harness.sent(PingRequest):
        number = int(request.address.removeprefix("node-").removesuffix(":1"))
        harness.receive(other(number), Nack(ping.sequence))
    while harness.state(ping.target[0]) is not State.SUSPECT:
        harness.now = harness.core.deadline
        harness.step(Tick())
    assert harness.core.statistics().local_health == 1


def test_a_message_to_a_suspect_begins_with_the_suspicion():
    harness = Harness(peers=3)
    suspect = other(1, state=State.SUSPECT)
    harness.receive(other(2), Gossip(), Update(suspect, (b"a",)))
    answer = harness.receive(other(1), Ping(9, b"me"))
    sends = [action for action in answer if isinstance(action, Send)]
    assert sends[0].message.body == Ack(9)
    assert sends[0].message.updates[0] == Update(suspect, (b"a",))


def test_a_member_that_is_down_gets_an_answer_that_it_can_refute():
    harness = Harness(peers=3)
    harness.receive(other(2), Gossip(), Update(other(1, 4, State.DOWN)))
    answer = [a for a in harness.receive(other(1, 0), Gossip()) if isinstance(a, Send)]
    assert answer[0].address == "node-1:1"
    assert answer[0].message.updates[0].member == other(1, 4, State.DOWN)
    harness.receive(other(1, 5), Gossip())
    assert harness.state(1) is State.ALIVE
    assert harness.receive(other(1, 5), Gossip()) == []


def test_a_member_whose_link_is_lost_is_suspect_and_probed_at_once():
    harness = Harness(peers=3)
    actions = harness.step(LinkLost("node-2:1"))
    assert harness.state(2) is State.SUSPECT
    assert [body.target for body in sent_bodies(actions) if isinstance(body, Ping)] == [b"\x02"]
    again = harness.step(LinkLost("node-2:1"))
    assert again == []


def test_a_member_whose_link_is_lost_can_refute():
    harness = Harness(peers=1)
    harness.step(LinkLost("node-1:1"))
    ping = pings(harness)[0]
    harness.receive(other(1, 1), Ack(ping.sequence))
    assert harness.state(1) is State.ALIVE
    harness.step(LinkLost("nobody:1"))
    assert harness.core.statistics().suspect == 0


@pytest.mark.parametrize("state", [State.ALIVE, State.SUSPECT, State.DOWN])
def test_an_urgent_payload_reaches_a_contact_that_has_been_suspect(state):
    harness = Harness(peers=2)
    harness.receive(other(1), Ping(1, ME.node))
    harness.step(LinkLost("node-1:1"))
    harness.receive(other(2), Gossip(), Update(other(1, 1, state)))
    assert not harness.core.is_contact(harness.now, b"\x01")
    harness.step(SetPayload(1, 1, b"x", is_direct=True, is_urgent=True))
    audience = harness.core._direct.take_audience(harness.now + 1)
    assert [member.node for member in audience] == ([] if state is State.DOWN else [b"\x01"])


def test_a_new_link_to_a_suspect_has_it_probed_at_once():
    harness = Harness(peers=3)
    harness.receive(other(2), Gossip(), Update(other(1, 0, State.SUSPECT)))
    assert [body.target for body in sent_bodies(harness.step(LinkMade("node-1:1")))] == [b"\x01"]
    assert harness.step(LinkMade("node-2:1")) == []


def test_a_new_link_to_a_member_that_is_down_has_it_contacted_at_once():
    harness = Harness(peers=3)
    harness.receive(other(2), Gossip(), Update(other(1, 0, State.DOWN)))
    (contact,) = harness.step(LinkMade("node-1:1"))
    assert isinstance(contact, Send)
    assert (contact.address, type(contact.message.body)) == ("node-1:1", TableSummary)


def test_a_member_that_is_down_is_no_longer_probed():
    harness = Harness(peers=1)
    harness.run_for(4.0)
    assert harness.state(1) is State.DOWN
    pings_so_far = len(pings(harness))
    harness.run_for(30.0)
    assert len(pings(harness)) == pings_so_far


def test_a_member_that_is_down_is_contacted_again():
    harness = Harness(peers=1)
    harness.run_for(4.0)
    harness.actions.clear()
    harness.run_for(3.0)
    assert {send.address for send in harness.sent(TableSummary)} == {"node-1:1"}


def test_a_member_that_left_is_contacted_again_but_not_probed():
    harness = Harness(peers=1)
    harness.receive(other(1, state=State.LEFT))
    harness.run_for(5.0)
    assert {send.address for send in harness.sent(TableSummary)} == {"node-1:1"}
    assert harness.sent(Ping) == []


def test_time_in_which_the_process_stood_still_does_not_count_against_a_suspect():
    harness = Harness(peers=1)
    harness.step(LinkLost("node-1:1"))
    harness.now += 60.0
    harness.step(Tick())
    assert harness.state(1) is State.SUSPECT
    assert harness.core.statistics().stalls == 1


def test_a_timer_that_starts_after_a_quiet_time_is_not_late():
    harness = Harness(peers=1)
    harness.receive(other(1, state=State.LEFT))
    harness.run_for(50.0)
    harness.receive(other(1, 1))
    harness.step(Tick())
    assert harness.core.statistics().stalls == 0


def test_a_summary_of_an_equal_table_is_not_answered():
    harness = Harness(peers=3)
    table = MemberTable(ME, members_max=10)
    for number in (3, 1, 2):
        table.put(other(number), now=0.0)
    assert harness.receive(other(1), TableSummary(table.summary)) == []


@pytest.mark.parametrize("state", State)
def test_an_optional_member_makes_tables_differ_only_while_it_is_live(state):
    harness = Harness(peers=1)
    harness.core.set_optional({other(2).node})
    harness.receive(other(1), Gossip(), Update(other(2, state=state)))
    table = MemberTable(ME, members_max=10)
    table.put(other(1), now=0.0)
    is_answered = bool(harness.receive(other(1), TableSummary(table.summary)))
    assert is_answered == (state in (State.ALIVE, State.SUSPECT))
    # A restarted node still learns of the member, because its table differs in other records.
    (digests,) = sent_bodies(harness.receive(other(1), TableSummary(1)))
    assert other(2).node in {entry.node for entry in digests.entries}


def test_a_push_pull_sends_only_the_records_that_differ():
    harness = Harness(peers=3)
    digests = sent_bodies(harness.receive(other(1), TableSummary(1)))[0]
    assert isinstance(digests, Digests)
    fingerprints = {entry.node: entry for entry in digests.entries}
    assert fingerprints.keys() == {b"me", b"\x01", b"\x02", b"\x03"}
    # The other side lacks us and node 3, and knows a node 9 that we do not.
    entries = tuple(
        sorted(
            (fingerprints[b"\x01"], fingerprints[b"\x02"], Digest(b"\x09", 5)),
            key=lambda entry: entry.node,
        )
    )
    harness.actions.clear()
    harness.receive(other(1), Digests(b"", b"", entries))
    bodies = [send.message for send in harness.sent(States)]
    assert [message.body for message in bodies] == [States((b"\x09",)), States()]
    assert [update.member.node for update in bodies[1].updates] == [b"\x03", b"me"]


def test_a_push_pull_of_a_big_table_compares_ranges_first():
    harness, peer = Harness(), Harness()
    for number in range(1, 100):
        harness.receive(other(number))
        peer.receive(other(number, incarnation=int(number == 50)))
    (ranges,) = sent_bodies(peer.receive(other(1), TableSummary(1)))
    assert isinstance(ranges, RangeDigests)
    (page,) = sent_bodies(harness.receive(other(1), ranges))
    assert isinstance(page, Digests)
    assert bytes([50]) in {entry.node for entry in page.entries}
    assert len(page.entries) < 20
    answers = [a for a in peer.receive(other(1), page) if isinstance(a, Send)]
    assert [a.message.body for a in answers] == [States((bytes([50]),)), States()]
    assert [update.member for update in answers[1].message.updates] == [other(50, 1)]


def test_equal_ranges_are_not_answered():
    harness, peer = Harness(peers=99), Harness(peers=99)
    (ranges,) = sent_bodies(peer.receive(other(1), TableSummary(1)))
    assert harness.receive(other(1), ranges) == []


def test_a_payload_is_disseminated_in_gossip_messages():
    harness = Harness(peers=2)
    harness.step(SetPayload(3, 10, b"data"))
    harness.run_for(0.5)
    updates = [update for send in harness.sent(Gossip) for update in send.message.updates]
    own = [update.member.payloads for update in updates if update.member.node == b"me"]
    assert {3: Payload(10, b"data")} in own


def asked_at(harness: Harness, known: Member, *, seconds: float) -> list[float]:
    """When push-pulls were begun with a member that answers all pings."""
    asked = []
    harness.receive(known.core(), Gossip(), Update(known))
    while harness.core.deadline <= seconds:
        harness.now = harness.core.deadline
        bodies = sent_bodies(harness.step(Tick()))
        asked += [harness.now for body in bodies if isinstance(body, TableSummary)]
        for body in bodies:
            if isinstance(body, Ping):
                harness.receive(known.core(), Ack(body.sequence))
    return asked


def test_a_live_member_without_payloads_is_asked_for_them_at_ever_longer_intervals():
    harness = Harness()
    harness.step(SetPayload(1, 1, b"mine"))
    asked = asked_at(harness, other(1), seconds=60.0)
    gaps = [later - earlier for earlier, later in pairwise(asked)]
    assert asked[0] <= 1.0
    assert all(later >= 1.9 * earlier for earlier, later in pairwise(gaps))
    assert len(asked) >= 5


@pytest.mark.parametrize("has_own", [True, False])
def test_a_member_is_not_asked_if_its_payloads_are_known_or_not_to_be_expected(has_own):
    harness = Harness()
    if has_own:
        harness.step(SetPayload(1, 1, b"mine"))
    known = other(1)
    if has_own:
        known = msgspec.structs.replace(known, payloads={1: Payload(1, b"its")})
    assert asked_at(harness, known, seconds=100.0) == []


def test_a_node_that_leaves_tells_all_members_and_stops_probing():
    harness = Harness(peers=3)
    actions = harness.step(Leave())
    sends = [action for action in actions if isinstance(action, Send)]
    assert {send.address for send in sends} == {f"node-{k}:1" for k in (1, 2, 3)}
    assert all(send.message.sender.state is State.LEFT for send in sends)
    harness.run_for(5.0)
    assert harness.core.is_leaving_told
    assert harness.sent(Ping) == []
    assert Ack(4) in sent_bodies(harness.receive(other(1), Ping(4, b"me")))


def test_members_include_this_node_in_the_order_of_ids():
    harness = Harness(peers=3)
    assert [member.node for member in harness.core.members()] == [b"\x01", b"\x02", b"\x03", b"me"]


def test_a_change_is_reported_by_the_step_that_made_it():
    harness = Harness(peers=1)
    actions = harness.receive(other(1), Gossip(), Update(other(2)))
    assert MemberChanged(None, other(2)) in actions


@pytest.mark.parametrize(
    "me",
    [
        Member(b"", "me", "me:1"),
        Member(bytes(33), "me", "me:1"),
        Member(b"me", "x" * 129, "me:1"),
        Member(b"me", "me", ""),
        Member(b"me", "me", "x" * 257),
    ],
)
def test_an_own_record_that_others_would_refuse_is_refused(me):
    with pytest.raises(GossipError, match="own record"):
        Harness(me=me)


def test_a_cluster_id_that_is_too_long_is_refused():
    with pytest.raises(GossipError, match="64"):
        Harness(cluster=bytes(65))


@pytest.mark.parametrize(
    "refused",
    [
        SetPayload(3, 10, b"the same version again"),
        SetPayload(4, 10, bytes(PAYLOAD_BYTES_MAX + 1)),
        SetPayload(TOPIC_MAX + 1, 10, b""),
        SetPayload(-1, 10, b""),
        SetPayload(4, -1, b""),
        SetPayload(4, VERSION_MAX + 1, b""),
    ],
)
def test_a_payload_out_of_bounds_is_refused_and_changes_nothing(refused):
    harness = Harness()
    harness.step(SetPayload(3, 10, b"data"))
    before = harness.core.members()
    with pytest.raises(GossipError):
        harness.step(refused)
    assert harness.core.members() == before
    harness.step(SetPayload(TOPIC_MAX, VERSION_MAX, bytes(PAYLOAD_BYTES_MAX)))


def test_a_lost_link_causes_a_probe_only_among_partners():
    harness = Harness(peers=30, partners=4)
    for number in range(1, 31):
        harness.step(LinkLost(other(number).address))
        assert harness.state(number) is State.SUSPECT
    assert {ping.target for ping in pings(harness)} == {m.node for m in harness.core.partners()}


def test_an_unanswered_probe_does_not_accuse_a_later_incarnation():
    harness = Harness(peers=1)
    harness.step(LinkLost(other(1).address))
    harness.receive(other(1, incarnation=1))
    harness.run_for(GossipConfig().period_s)
    assert harness.core.statistics().probes_failed == 1
    assert harness.state(1) is State.ALIVE


@pytest.mark.parametrize(("incarnation", "state"), [(0, State.DOWN), (1, State.SUSPECT)])
def test_a_member_of_a_large_cluster_has_time_to_refute_that_it_is_down(incarnation, state):
    harness = Harness(peers=30, partners=4)
    for _ in range(2):
        harness.receive(other(1), None, Update(other(2, state=State.DOWN)))
        harness.run_for(1.0)
        assert harness.state(2) is State.SUSPECT
    harness.receive(other(1), None, Update(other(2, incarnation, State.DOWN)))
    assert harness.state(2) is state
