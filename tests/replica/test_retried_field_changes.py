"""A retried write dates its changes of fields by its first attempt."""

from __future__ import annotations

import random

from dynamo_py.causality import EMPTY, HybridClock, Minter, encode_context
from dynamo_py.causality.field_changes import baseline_of, change_of, digests_of, split_context
from dynamo_py.causality.field_merge import merged_by_field
from dynamo_py.storage.replica.writes import RecordMaker, Write


def put_on_new_node(now_ms, form, value, write_id, first_attempt_ms=0):
    """Return the record of a node that is cut off, and the form for the next edit."""
    context, baseline = form
    maker = RecordMaker(
        Minter(random.Random(now_ms)),
        HybridClock(lambda: now_ms),
        wall_ms=lambda: now_ms,
        before_fields=lambda: None,
        may_hold_hints=lambda: False,
    )
    change, is_retry = change_of(baseline, digests_of(value), value), bool(first_attempt_ms)
    write = Write(context, value, write_id, is_retry, 0, first_attempt_ms, fields=change.fields)
    done = maker.after(0, b"k", None, write, None)
    return done.record, split_context(change.context_after(encode_context(done.context)))


def test_the_write_after_a_retry_keeps_an_edit_that_followed_the_first_attempt():
    empty = b"", baseline_of(EMPTY, (), digests_of)
    _, seen_by_bo = put_on_new_node(1000, empty, b'{"a":1}', b"ann")
    of_bo, _ = put_on_new_node(2000, seen_by_bo, b'{"a":2}', b"bo")
    _, form = put_on_new_node(3000, empty, b'{"a":1}', b"ann", first_attempt_ms=1000)
    of_ann, _ = put_on_new_node(4000, form, b'{"a":1,"b":1}', b"ann again")
    assert merged_by_field(of_ann.merge(of_bo).values(0))[0].value == b'{"a":2,"b":1}'
