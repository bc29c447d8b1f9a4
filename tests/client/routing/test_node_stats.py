"""What the clients of one process share."""

from __future__ import annotations

import gc
from concurrent.futures import ThreadPoolExecutor
from random import Random

from dynamo_py.client.routing import node_stats
from dynamo_py.client.routing.node_stats import of_all_threads, of_this_event_loop


def in_another_thread(stats_of):
    with ThreadPoolExecutor(1) as threads:
        return threads.submit(stats_of, Random()).result()


def test_clients_of_one_thread_share_stats_and_those_of_others_do_not():
    mine = of_this_event_loop(Random())
    other = in_another_thread(of_this_event_loop)
    assert of_this_event_loop(Random()) is mine
    assert other is not mine
    assert other.salt != mine.salt


def test_blocking_clients_share_across_threads_but_not_with_a_forked_process(monkeypatch):
    mine = of_all_threads(Random())
    assert in_another_thread(of_all_threads) is mine
    monkeypatch.setattr(node_stats, "process_id", lambda: 0)
    assert of_all_threads(Random()) is not mine


def test_stats_go_with_the_last_client():
    salt = of_this_event_loop(Random()).salt
    gc.collect()
    assert of_this_event_loop(Random()).salt != salt
