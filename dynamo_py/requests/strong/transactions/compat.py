"""Locks older releases out of the cluster, before it stores entries that they would misread.

A node before 0.5 would ignore intents, so it could read or overwrite a held key.

1. The first commit checks that every member was last seen with release 0.5 or later.
2. It sets `MemberMap.has_transactions`, permanently.
3. A node changes the format of its data directory when it learns of that flag, and in any case
   before it stores an intent or a mark. Older releases refuse that format.
4. From then on, the node has no link to or from an older node.

Safety rests on steps 3 and 4. Step 1 only avoids locking out a member that awaits its upgrade.
A cluster with neighbourhoods skips it, because older releases are locked out already.

Release 0.5 would drop all intents of a record but one. The same steps lock it out, with the flag
`MemberMap.has_shared_holds`, when a reader first has to wait for another reader of the same key.
"""

from __future__ import annotations

from contextlib import suppress

import trio

from dynamo_py.cluster.membership import Membership
from dynamo_py.errors import DynamoError, with_final_outcome
from dynamo_py.wire.levels import LEVEL_WITH_SHARED_HOLDS, LEVEL_WITH_TRANSACTIONS

GOSSIP_S = 1.0
"""Maximum wait for the members' releases, which a node does not know right after its start."""


async def allow_transactions(membership: Membership) -> None:
    """Run steps 1 and 2. Raises the errors of `ClusterView.require_support`, or `StorageError`."""
    may_have_older = not membership.view.members.has_neighbourhoods
    with trio.move_on_after(GOSSIP_S):
        # Every release supports level 0, so this waits for the members of unknown level.
        while may_have_older and membership.view.members_that_may_lack(0):
            await membership.changed.wait()
    view = membership.view
    if view.members.has_transactions:
        return
    if may_have_older:
        view.require_support(LEVEL_WITH_TRANSACTIONS, "transactions", if_unknown="reject")
    try:
        await membership.state.decide(has_transactions=True)
    except DynamoError as error:
        raise with_final_outcome(error, is_write=False) from None


async def allow_shared_holds(membership: Membership) -> None:
    """Switch to shared holds if all members support them. Otherwise, holds remain exclusive."""
    view = membership.view
    if not (view.members.has_shared_holds or view.members_that_may_lack(LEVEL_WITH_SHARED_HOLDS)):
        with suppress(DynamoError):  # The next reader tries again.
            await membership.state.decide(has_transactions=True, has_shared_holds=True)
