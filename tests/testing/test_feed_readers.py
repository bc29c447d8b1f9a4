"""A standard run reports each way in which the change feed can fail its readers."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo_py.causality import decode_record, encode_record
from dynamo_py.client.changes.reader import FeedReader
from dynamo_py.requests.feed import sharing
from dynamo_py.storage.replica.change_log.log import ChangeLog
from dynamo_py.testing import feed_readers
from dynamo_py.testing.report import StandardRun
from dynamo_py.testing.standard import run_standard
from dynamo_py.wire.reasons.advice import cursor_expired

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    monkeypatch.setattr(feed_readers, "PAUSE_S", 0.3)
    monkeypatch.setattr(feed_readers, "COMPANY_SHARE", 0)


def violations(workloads="standard", seed=1):
    run = StandardRun(seed, duration_s=2.0, nodes=3, faults="none", workloads=workloads)
    return run_standard(run).violations


def test_changes_that_are_not_logged_are_missed_by_both_readers(monkeypatch):
    monkeypatch.setattr(ChangeLog, "add", lambda log, changes: None)
    found = violations()
    readers = {line.partition(":")[0] for line in found if "was last shown as" in line}
    assert readers >= {"feed reader", "absent feed reader"}
    assert any(line.startswith("registers:") and "feed reader" in line for line in found)


def test_companions_notice_another_readers_keys(monkeypatch):
    monkeypatch.setattr(feed_readers, "COMPANY_SHARE", 1)
    monkeypatch.setattr(sharing, "bisect_left", lambda *_: 0)
    monkeypatch.setattr(sharing, "bisect_right", lambda keys, *_, key: len(keys))
    # The bug shows only if a key's reader shares a sweep with another key's change. About half of
    # these short runs have such a sweep.
    found = (line for seed in range(3, 9) for line in violations(seed=seed))
    assert any("was shown to a reader of" in line for line in found)


def test_companions_notice_changes_that_a_shared_sweep_omits(monkeypatch):
    monkeypatch.setattr(feed_readers, "COMPANY_SHARE", 1)
    monkeypatch.setattr(sharing._Part, "take", lambda *_: True)
    assert any("companion" in line for line in violations())


def test_a_cursor_must_not_expire_without_a_fault(monkeypatch):
    fill = FeedReader.fill

    async def expire_in_visits(reader, *wait_s):
        if wait_s:
            raise cursor_expired("it is planted")
        await fill(reader)

    monkeypatch.setattr(FeedReader, "fill", expire_in_visits)
    assert "no fault justifies" in violations()[0]


def test_a_strong_value_that_was_not_chosen_is_a_violation(monkeypatch):
    take = FeedReader.take

    def forge(reader):
        change = take(reader)
        if change is None or not change.key.startswith(b"strong/registers"):
            return change
        monkeypatch.setattr(FeedReader, "take", take)
        record = decode_record(change.record)
        siblings = (replace(record.siblings[0], value=b"unchosen"),)
        return change._replace(record=encode_record(replace(record, siblings=siblings)))

    monkeypatch.setattr(FeedReader, "take", forge)
    assert "found unchosen" in violations("strong")[0]
