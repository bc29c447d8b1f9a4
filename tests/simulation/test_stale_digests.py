"""Only gossip partners keep each other informed of their digests."""

from __future__ import annotations

import msgspec

import gossip
from dynamo_py.cluster.membership import STATE_DIGEST, StateDigest
from dynamo_py.testing import Simulation
from gossip.messages import Ack


def test_one_message_of_another_member_does_not_delay_convergence():
    async def main(sim):
        membership = sim.nodes[1].membership
        agent = membership._agent
        partners = {each.node for each in (agent.me, *agent.partners())}
        stranger = next(each for each in agent.members() if each.node not in partners)
        outdated = gossip.Payload(2**50, msgspec.msgpack.encode(StateDigest(0, 0, 0, 0)))
        sender = msgspec.structs.replace(stranger, payloads={STATE_DIGEST.number: outdated})
        agent.receive(gossip.encode(gossip.Message(membership.view.cluster_id, sender, Ack(1), ())))
        assert agent.is_contact(stranger.node)
        assert membership.is_converged

    Simulation(seed=1, nodes=14, partitions=16, is_formed=True).run(main)
