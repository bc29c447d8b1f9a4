"""The tree builder builds the trees that are waited for, a page with each permit."""

from __future__ import annotations

import pytest
import trio

from dynamo_py.background.repair.anti_entropy.tree_builder import RENEW_S, TreeBuilder
from dynamo_py.background.throttle import Throttle
from dynamo_py.storage.replica.trees.trees import PAGE_ROWS, Trees
from single_steps import merge_one

WAIT_S = 10


@pytest.fixture
def tree_builder(make_home, nursery, autojump_clock):
    home = make_home([0, 1, 2, 3])
    trees = Trees(
        home.committer,
        on_damage=home.damaged.append,
        wall_ms=lambda: int(trio.current_time() * 1000),
    )
    for number in range(2 * PAGE_ROWS + 1):
        merge_one(home.replica, 0, b"b\0%d" % number, home.record(1))
    tree_builder = TreeBuilder(trees, Throttle())
    nursery.start_soon(tree_builder.run)
    return tree_builder


async def test_a_tree_is_built_in_one_permit_for_each_page(tree_builder, autojump_clock):
    await trio.testing.wait_all_tasks_blocked()
    assert tree_builder._throttle.permits == 0
    with trio.fail_after(WAIT_S):
        tree = await tree_builder.wait_built(0)
    assert tree.root() != 0
    assert tree_builder._throttle.permits == 3


async def test_a_tree_marked_dirty_is_waited_for_until_it_is_built_again(
    tree_builder, nursery, autojump_clock
):
    tree_builder.trees.want(0)
    tree_builder.trees.build_page(0)
    tree_builder.trees.mark_dirty(0)
    with trio.fail_after(WAIT_S):
        await tree_builder.wait_built(0)
    assert tree_builder.trees.is_built(0)
    tree_builder.trees.mark_dirty(0)
    with trio.fail_after(WAIT_S):
        await tree_builder.wait_built(0)
    tree_builder.trees._check()


async def test_several_tasks_can_wait_for_several_trees(tree_builder, nursery, autojump_clock):
    with trio.fail_after(WAIT_S):
        async with trio.open_nursery() as waiting:
            for partition in (0, 1, 2, 0):
                waiting.start_soon(tree_builder.wait_built, partition)
    assert all(tree_builder.trees.is_built(partition) for partition in (0, 1, 2))


async def test_each_tree_is_rebuilt_in_its_turn(tree_builder, nursery, autojump_clock, monkeypatch):
    monkeypatch.setattr(f"{TreeBuilder.__module__}.RENEW_CHECK_S", RENEW_S / 50)
    renewed: list[int] = []
    for partition in (0, 1, 3):
        await trio.sleep(RENEW_S / 3)
        await tree_builder.wait_built(partition)
    tree_builder.trees.on_page.subscribe(lambda each, start, _: start or renewed.append(each))
    nursery.start_soon(tree_builder.renew)
    await trio.sleep(RENEW_S * 1.8)
    assert renewed == [0, 1, 3, 0, 1]
