"""`FairQueue` serves groups in turn, and loses no item."""

from __future__ import annotations

from random import Random

from dynamo_py.runtime.fair_queue import URGENT, FairQueue


def test_groups_take_turns_and_urgent_items_pass_only_their_own_group():
    queue = FairQueue()
    for number, path in enumerate([("a", 1), ("a", 1), ("a", 2), ("a", URGENT), ("a", URGENT)]):
        queue.add(path, number)
    queue.add(("b", 1), "light")
    assert [queue.pop() for _ in range(6)] == [3, "light", 4, 0, 2, 1]


def test_items_leave_once_and_in_the_order_of_their_group():
    random, queue, model = Random(1), FairQueue(), {}
    for item in range(2000):
        path = tuple(random.choices("ab", k=3))
        if not model or random.random() < 0.5:
            queue.add(path, item)
            model[item] = path
        elif random.random() < 0.5:
            queue.remove(gone := random.choice(list(model)))
            del model[gone]
        else:
            gone = queue.pop()
            assert gone == min(each for each in model if model[each] == model[gone])
            del model[gone]
        assert queue.paths == model
        assert queue.has(path[:2]) == any(each[:2] == path[:2] for each in model.values())


def test_urgent_items_do_not_starve_the_others():
    queue = FairQueue()
    for number in range(100):
        queue.add((URGENT,), number)
    queue.add((None,), "plain")
    assert "plain" in [queue.pop() for _ in range(20)]
