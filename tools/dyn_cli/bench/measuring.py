"""Runs one benchmark plan: prepares the records, warms up, measures, and returns the results."""

from __future__ import annotations

import os
import random
import time
from collections.abc import Mapping, Sequence
from contextlib import AsyncExitStack
from typing import Any

import trio

from dyn_cli.bench.loading import count_inserted, prepare_records, scan_starts
from dyn_cli.bench.loops import OperationLatencies, OperationRecorder, closed_loop, open_loop
from dyn_cli.bench.operations import Dataset, StoreWork
from dyn_cli.bench.plans import LoadPlan
from dyn_cli.bench.records import Contexts, Inserted, Values
from dyn_cli.bench.results import ResultRow, latency_of
from dyn_cli.bench.servers import Server, costs, take_samples
from dyn_cli.bench.workloads import OperationKind
from dynamo_py.client.arguments import options_from
from dynamo_py.client.bucket import Bucket
from dynamo_py.client.connecting import connect


async def measure(
    plan: LoadPlan,
    addresses: Sequence[str],
    servers: Sequence[Server],
    *,
    prepares: bool = True,
    access: Mapping[str, Any] | None = None,
) -> ResultRow:
    """Run a benchmark plan against the cluster at ``addresses``.

    ``servers`` are the cluster's local processes, whose resource usage is reported. If ``prepares``
    is false, the records must already exist, and each record's context is read before its first
    overwrite. ``access`` defaults to the credential and TLS settings in the environment.

    Errors while connecting or preparing are raised. Errors during the load are only counted.
    """
    options: Mapping[str, Any] = access or options_from(os.environ)
    async with AsyncExitStack() as stack:
        buckets = []
        for _ in range(plan.clients):  # Each client has its own connections.
            store = await stack.enter_async_context(connect(*addresses, **options))
            buckets.append(store.bucket(plan.bucket_name, codec="raw"))
        return await _measure_through(plan, buckets, servers, prepares=prepares)


async def _measure_through(
    plan: LoadPlan, buckets: Sequence[Bucket], servers: Sequence[Server], *, prepares: bool
) -> ResultRow:
    """Run the plan's load, and return its results. ``buckets`` has one handle for each client."""
    work = await work_of(plan, buckets, prepares=prepares)
    before = await take_samples(servers)
    begin_s = trio.current_time() + plan.warm_up_s
    end_s = begin_s + plan.seconds if plan.operations is None else float("inf")
    recorder = OperationRecorder(begin_s, end_s, plan.operations)
    # This holds the client's CPU time at the end of the warm-up, and later the time used since.
    cpu_s = 0.0

    async def sample_after_warm_up() -> None:
        nonlocal before, cpu_s
        await trio.sleep_until(begin_s)
        cpu_s = time.process_time()
        before = await take_samples(servers)

    async with trio.open_nursery() as nursery:
        nursery.start_soon(sample_after_warm_up)
        if plan.rate_per_s is None:
            await closed_loop(work, recorder, in_flight=plan.in_flight)
        else:
            await open_loop(work, recorder, per_second=plan.rate_per_s)
    cpu_s = time.process_time() - cpu_s
    ended, latencies = recorder.ended, recorder.latencies
    together = OperationLatencies()
    for each in latencies.values():
        together.add(each)
    by_kind = {
        kind.value: latency_of(latencies[kind]) for kind in OperationKind if kind in latencies
    }
    return ResultRow(
        workload=plan.workload.name,
        choice=plan.chosen_by.value,
        records=plan.records,
        value_bytes=plan.value_bytes,
        loop="closed" if plan.rate_per_s is None else "open",
        in_flight=plan.in_flight if plan.rate_per_s is None else None,
        rate_per_s=plan.rate_per_s,
        connections=plan.clients,
        turn=plan.turn,
        seconds=recorder.seconds,
        operations=recorder.operations,
        per_second=recorder.operations / recorder.seconds if recorder.seconds else 0.0,
        errors=recorder.errors,
        latency=latency_of(together),
        by_kind=by_kind if len(by_kind) > 1 else {},
        client_cpu_us_per_operation=cpu_s / ended * 1e6 if ended else None,
        servers=costs(servers, before, await take_samples(servers), operations=ended),
        contexts_read=work.contexts_read,
        left_siblings=work.left_siblings,
        missing=work.missing,
    )


async def work_of(plan: LoadPlan, buckets: Sequence[Bucket], *, prepares: bool) -> StoreWork:
    """Prepare the plan's records, and return the object that executes its operations."""
    generator = random.Random(plan.seed)
    values, contexts = Values(plan.value_bytes, generator), Contexts()
    bucket, timeout_s = buckets[0], plan.timeout_s
    if prepares:
        numbers = plan.prepared_numbers()
        await prepare_records(numbers, bucket, values, contexts, timeout_s=timeout_s)
    count = plan.records
    if plan.workload.has(OperationKind.INSERT):
        count = await count_inserted(bucket, count, timeout_s=timeout_s)
    inserted = Inserted(count)
    chooser = plan.chooser(inserted, generator)
    cursors = await scan_starts(bucket) if plan.workload.has(OperationKind.SCAN) else [None]
    return StoreWork(
        buckets,
        Dataset(values=values, inserted=inserted, contexts=contexts, cursors=cursors),
        workload=plan.workload,
        chooser=chooser,
        generator=generator,
        overlaps=plan.may_overlap,
        timeout_s=timeout_s,
    )
