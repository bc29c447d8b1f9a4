"""Backups and restorations as `dyn-cli` makes them, without its output."""

from __future__ import annotations

from contextlib import asynccontextmanager, closing

import trio

from dynamo_py.backup.chains.chain import read_chain
from dynamo_py.backup.chains.merging import MergedChain
from dynamo_py.backup.format import Scope
from dynamo_py.backup.increments import take_increment
from dynamo_py.backup.reading import settings_of
from dynamo_py.backup.restore.expected import ExpectedKeys
from dynamo_py.backup.restore.restoring import Restoration, Wanted
from dynamo_py.backup.restore.settings import Selection, apply_settings, saved_settings
from dynamo_py.backup.taking import BackupRun, take_full

ALL = Scope()
WAIT_S = 20.0
"""How long nodes that are down are waited for."""


def avoid_threads(monkeypatch):
    """Do the work of threads in the event loop, or virtual time would pass while they work."""

    async def without_thread(call, *arguments):
        await trio.lowlevel.checkpoint()
        return call(*arguments)

    monkeypatch.setattr(trio.to_thread, "run_sync", without_thread)


async def back_up(place, store, scope=ALL, on_progress=lambda taken: None, take=take_full):
    async def read_settings():
        return (await saved_settings(store._requests, scope))[0]

    run = BackupRun(store._requests, scope, "0", lambda: "now", WAIT_S, on_progress)
    return await take(run, place, read_settings)


async def add_increment(place, store, scope=ALL, **named):
    return await back_up(place, store, scope, take=take_increment, **named)


@asynccontextmanager
async def restoration(
    place, store, scope=ALL, *, replaces=False, rename_to="", on_progress=lambda step, keys: None
):
    """A restoration that has read its backup."""
    wanted = Wanted(scope, replaces, rename_to)
    with closing(ExpectedKeys()) as expected, closing(MergedChain(read_chain(place))) as backup:
        run = Restoration(
            store._requests,
            backup,
            wanted,
            expected,
            wait_s=WAIT_S,
            on_progress=on_progress,
        )
        await run.read()
        assert not run.faults
        yield run


async def survey(place, store, scope=ALL, **named):
    """The number of keys with each status."""
    async with restoration(place, store, scope, **named) as run:
        return (await run.survey()).counts


async def restore(place, store, scope=ALL, **named):
    """Restore keys and settings, check the final comparison, and return how many keys changed."""
    async with restoration(place, store, scope, **named) as run:
        await run.survey()
        _, folder, manifest = read_chain(place).last
        selection = Selection(run.buckets, scope == ALL, run.replaces)
        saved = settings_of(folder, manifest)
        report = await apply_settings(store._requests, saved, manifest, selection, is_dry_run=False)
        if report.has_changed_resolver:
            await run.survey_again()
        await run.write()
        assert (run.failures, run.differences(await run.verify())) == ({}, {})
        return run.restored
