"""What one node believes about the members, update by update."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from gossip import GossipConfig, GossipError, Member, MemberChanged, Payload, PayloadChanged, State
from gossip.dissemination import CORE
from gossip.membership import Membership
from gossip.messages import Update
from gossip.suspicion import LocalHealth

ME = Member(b"me", "me", "me:1")
OTHER = Member(b"other", "other", "other:1", 3)


def make(**settings) -> Membership:
    config = GossipConfig(**settings)
    return Membership(config, ME, LocalHealth(config.local_health_max))


def changed(member: Member, **fields: object) -> Member:
    return msgspec.structs.replace(member, **fields)


def receive(membership: Membership, member: Member, *accusers: bytes, now: float = 0.0) -> None:
    membership.apply(now, Update(member, accusers))
    membership._check()


def test_a_new_member_is_reported_and_disseminated_with_its_payloads():
    membership = make()
    member = changed(OTHER, payloads={2: Payload(7, b"seven")})
    receive(membership, member)
    assert membership.take_changes() == [
        MemberChanged(None, member),
        PayloadChanged(b"other", 2, 7, b"seven"),
    ]
    assert (b"other", CORE) in membership.queue
    assert (b"other", 2) in membership.queue


def test_an_update_without_news_is_neither_reported_nor_disseminated():
    membership = make()
    receive(membership, OTHER)
    membership.take_changes()
    membership.queue.discard_node(b"other")
    receive(membership, OTHER)
    receive(membership, changed(OTHER, incarnation=2, state=State.DOWN))
    assert membership.take_changes() == []
    assert (b"other", CORE) not in membership.queue


def test_a_node_refutes_its_own_suspicion_with_the_next_incarnation():
    membership = make()
    receive(membership, changed(ME, incarnation=6, state=State.SUSPECT), b"other")
    assert membership.me == changed(ME, incarnation=7)
    assert membership.take_changes() == [MemberChanged(ME, changed(ME, incarnation=7))]
    assert membership.refutations == 1


@pytest.mark.parametrize("state", list(State))
def test_a_restarted_node_continues_above_its_last_incarnation(state):
    membership = make()
    receive(membership, changed(ME, incarnation=9, state=state, address="old:1"))
    assert membership.me == changed(ME, incarnation=10)


def test_a_node_refutes_another_address_at_its_own_incarnation():
    for address in ("a:1", "z:1"):
        membership = make()
        receive(membership, changed(ME, address=address))
        assert membership.me == changed(ME, incarnation=1)


def test_a_node_does_not_refute_old_or_true_records_of_itself():
    membership = make()
    receive(membership, changed(ME, incarnation=1, state=State.SUSPECT))
    for known in (ME, changed(ME, state=State.DOWN), changed(ME, incarnation=2)):
        receive(membership, known)
    assert membership.me.incarnation == 2
    assert membership.refutations == 1


def test_a_node_that_has_left_stays_left_when_it_refutes():
    membership = make()
    membership.leave(0.0)
    receive(membership, changed(ME, incarnation=4, state=State.DOWN))
    assert membership.me == changed(ME, incarnation=5, state=State.LEFT)


def test_a_suspect_that_does_not_refute_in_time_is_down():
    membership = make()
    receive(membership, OTHER)
    membership.suspect(10.0, b"other")
    assert membership.next_expiry() == 11.5
    membership.expire_suspicions(11.4)
    assert membership.table.count(State.SUSPECT) == 1
    membership.expire_suspicions(11.5)
    assert membership.table.get(b"other") == changed(OTHER, state=State.DOWN)
    membership._check()


def test_a_refutation_ends_the_suspicion():
    membership = make()
    receive(membership, OTHER)
    membership.suspect(10.0, b"other")
    receive(membership, changed(OTHER, incarnation=4))
    assert membership.table.count(State.SUSPECT) == 0


def test_each_confirmation_brings_the_deadline_forward_and_is_disseminated():
    membership = make()
    for number in range(6):
        receive(membership, Member(bytes([number]), "", f"{number}:1"))
    receive(membership, OTHER)
    receive(membership, changed(OTHER, state=State.SUSPECT), b"\x01")
    deadlines = [membership.next_expiry()]
    for accuser in (b"\x02", b"\x03", b"\x04"):
        membership.queue.discard((b"other", CORE))
        receive(membership, changed(OTHER, state=State.SUSPECT), b"\x01", accuser)
        assert (b"other", CORE) in membership.queue
        deadlines.append(membership.next_expiry())
    assert deadlines == sorted(deadlines, reverse=True)
    assert len(set(deadlines)) == 4
    update = membership.full_update(b"other")
    assert update is not None
    assert update.accusers == (b"\x01", b"\x02", b"\x03", b"\x04")


def test_a_confirmation_for_an_older_incarnation_does_not_count():
    membership = make()
    receive(membership, changed(OTHER, state=State.SUSPECT), b"a")
    receive(membership, changed(OTHER, incarnation=2, state=State.SUSPECT), b"b")
    update = membership.full_update(b"other")
    assert update is not None
    assert update.accusers == (b"a",)


def test_down_in_a_push_pull_only_makes_a_live_member_suspect():
    membership = make()
    receive(membership, OTHER)
    membership.apply(0.0, Update(changed(OTHER, state=State.DOWN)), from_push_pull=True)
    assert membership.table.get(b"other") == changed(OTHER, state=State.SUSPECT)
    membership._check()


def test_a_suspect_can_be_given_more_time():
    membership = make()
    receive(membership, OTHER)
    membership.suspect(10.0, b"other")
    assert membership.next_expiry() == 11.5
    membership.postpone(60.0)
    assert membership.next_expiry() == 71.5


def test_each_payload_must_have_a_higher_version():
    membership = make()
    membership.set_payload(0.0, 1, 5, b"five")
    for version in (5, 4):
        with pytest.raises(GossipError, match="above 5"):
            membership.set_payload(0.0, 1, version, b"other")
    membership.set_payload(0.0, 1, 6, b"six")
    assert membership.table.me.payloads == {1: Payload(6, b"six")}
    assert membership.take_changes() == []
    membership._check()


def test_payloads_from_before_a_restart_are_reported_to_their_owner():
    membership = make()
    membership.set_payload(0.0, 1, 5, b"new")
    receive(membership, changed(ME, payloads={1: Payload(8, b"old"), 2: Payload(1, b"kept")}))
    assert membership.take_changes() == [
        PayloadChanged(b"me", 1, 8, b"old"),
        PayloadChanged(b"me", 2, 1, b"kept"),
    ]
    membership.set_payload(0.0, 1, 9, b"new")
    assert membership.table.me.payloads[1] == Payload(9, b"new")


def test_a_member_that_left_long_ago_is_forgotten_and_reported():
    membership = make(forget_after_s=100)
    receive(membership, changed(OTHER, state=State.LEFT), now=10.0)
    membership.take_changes()
    membership.forget_gone(109.0)
    assert membership.take_changes() == []
    membership.forget_gone(110.0)
    assert membership.take_changes() == [MemberChanged(changed(OTHER, state=State.LEFT), None)]
    receive(membership, changed(OTHER, state=State.LEFT), now=111.0)
    assert membership.take_changes() == []
    assert len(membership.next_updates()) == 1


def test_a_full_table_forgets_a_member_that_is_down_or_ignores_the_new_one():
    membership = make(members_max=3)
    receive(membership, OTHER)
    receive(membership, Member(b"a", "", "a:1", state=State.DOWN), now=5.0)
    receive(membership, Member(b"b", "", "b:1"), now=6.0)
    assert membership.table.get(b"a") is None
    receive(membership, Member(b"c", "", "c:1"), now=7.0)
    assert membership.table.get(b"c") is None
    assert membership.not_admitted == 1


def test_updates_on_several_topics_of_a_node_are_sent_as_one():
    membership = make()
    receive(membership, changed(OTHER, payloads={1: Payload(1, b"x"), 2: Payload(1, b"y")}))
    sent = {update.member.node: update.member for update in membership.next_updates()}
    assert sent[b"other"].payloads == {1: Payload(1, b"x"), 2: Payload(1, b"y")}


def test_a_payload_of_a_down_member_does_not_make_it_down_elsewhere():
    # Found by the simulation: after a split, a payload sent across carried the word "down".
    ours, theirs = make(), make()
    receive(ours, changed(OTHER, state=State.DOWN))
    while ours.next_updates():
        pass
    receive(theirs, changed(OTHER, payloads={1: Payload(1, b"")}))
    receive(ours, changed(OTHER, payloads={1: Payload(1, b"")}))
    for update in ours.next_updates():
        theirs.apply(0.0, update)
    known = theirs.table.get(b"other")
    assert known is not None
    assert known.state is State.SUSPECT


def test_a_member_gets_a_buddy_update_unless_it_is_alive_at_that_address():
    membership = make()
    receive(membership, OTHER)
    assert membership.buddy_update(b"other", "other:1") is None
    assert membership.buddy_update(b"other", "elsewhere:1") is not None
    membership.suspect(0.0, b"other")
    buddy_update = membership.buddy_update(b"other", "other:1")
    assert buddy_update == Update(changed(OTHER, state=State.SUSPECT), (b"me",))
    assert membership.buddy_update(b"unknown", "x:1") is None


records = st.builds(
    Member,
    node=st.sampled_from([b"me", b"a", b"b", b"c", b"d"]),
    name=st.just(""),
    address=st.sampled_from(["x:1", "y:1"]),
    incarnation=st.integers(0, 3),
    state=st.sampled_from(list(State)),
    payloads=st.dictionaries(
        st.integers(0, 1), st.builds(Payload, st.integers(0, 2), st.just(b"")), max_size=2
    ),
)


@pytest.mark.slow
@given(st.lists(st.tuples(records, st.booleans(), st.integers(0, 3)), max_size=15))
def test_the_changes_add_up_to_the_table_whatever_is_received(history):
    membership = make(members_max=4, queue_max=16, forget_after_s=2)
    seen: dict[bytes, Member] = {b"me": ME}
    versions: dict[tuple[bytes, int], int] = {}
    now = 0.0
    for record, from_push_pull, wait in history:
        now += wait
        membership.apply(now, Update(record, (b"x",)), from_push_pull=from_push_pull)
        membership.expire_suspicions(now)
        membership.forget_gone(now)
        membership.next_updates()
        membership._check()
        if membership.table.count(State.SUSPECT):
            membership.next_expiry()
        for change in membership.take_changes():
            if isinstance(change, PayloadChanged):
                versions[change.node, change.topic] = change.version
            elif change.after is not None:
                seen[change.after.node] = change.after.core()
            else:
                assert change.before is not None
                del seen[change.before.node]
                versions = {key: v for key, v in versions.items() if key[0] in seen}
    assert {member.node: member.core() for member in membership.table} == seen
    assert versions == {
        (member.node, topic): payload.version
        for member in membership.table
        for topic, payload in member.payloads.items()
    }
    assert membership.me.state is State.ALIVE


@pytest.mark.parametrize(
    ("accusers", "timeout_s"),
    [([b"a1"], 4.5), ([b"a1", b"a2", b"a3", b"a4"], 4.5), ([b"a1", b"a2", b"me"], 1.5)],
)
def test_the_members_of_one_machine_are_one_witness(accusers, timeout_s):
    membership, others = make(), [b"a1", b"a2", b"a3", b"a4", b"m2", b"o2"]
    membership.set_machines({node: chr(node[0]) for node in (*others, ME.node, OTHER.node)})
    for node in others:
        receive(membership, Member(node, node.decode(), node.decode()))
    receive(membership, changed(OTHER, state=State.SUSPECT), *accusers)
    assert membership.next_expiry() == timeout_s
