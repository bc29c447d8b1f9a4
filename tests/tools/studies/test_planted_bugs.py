"""A bug that is planted in this process must trip the assertion that it names."""

from __future__ import annotations

import pytest

from dynamo_py.background.purging.scheduling.batches import SharedBatch
from planted_bugs import planted, tripping
from studies.mutants import DoesNotApply, Edit, Mutant

FILE = "dynamo_py/background/purging/scheduling/batches.py"
COUNTING = "self.keys += len(candidates)"


def bug(after, before=COUNTING):
    return Mutant("a reason", (Edit(FILE, before, after),), assertion="the rule", name="bug")


def keys_counted():
    batch = SharedBatch()
    batch.add(0, {b"key": 1}, 0)
    return batch.keys


def test_a_bug_is_in_effect_only_inside_the_block():
    with planted(bug("self.keys += 7")):
        assert keys_counted() == 7
    assert keys_counted() == 1


def test_the_named_assertion_is_accepted_even_inside_a_group():
    tripped = []
    with tripping(bug("assert False, 'the rule is broken'")):
        try:
            keys_counted()
        except AssertionError as error:
            tripped.append(str(error))
            raise ExceptionGroup("a nursery", [error]) from None
    assert tripped == ["the rule is broken"]


def test_a_bug_that_trips_nothing_fails_the_test():
    with pytest.raises(pytest.fail.Exception, match="has not tripped"), tripping(bug("pass")):
        keys_counted()


@pytest.mark.parametrize("after", ["assert False, 'another rule'", "raise KeyError('the rule')"])
def test_any_other_error_fails_the_test(after):
    with pytest.raises((AssertionError, KeyError), match="rule"), tripping(bug(after)):
        keys_counted()


def test_an_assertion_of_the_test_itself_does_not_count():
    with pytest.raises(AssertionError, match="the rule"), tripping(bug("pass")):
        assert keys_counted() == 1, "the rule"


def test_an_edit_outside_the_functions_is_rejected():
    outside = bug("import trio\nimport math\n", before="import trio\n")
    with pytest.raises(DoesNotApply, match="outside the bodies"), planted(outside):
        keys_counted()
