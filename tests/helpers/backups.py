"""Backups and restorations as `dyn-cli` makes them, without its output."""

from __future__ import annotations

from dynamo_py.backup.format import Scope
from dynamo_py.backup.reading import read_manifest
from dynamo_py.backup.restoring import Restoration
from dynamo_py.backup.settings import saved_settings
from dynamo_py.backup.taking import Backup

ALL = Scope()
WAIT_S = 20.0
"""How long nodes that are down are waited for."""


def backup_to(place, store, scope=ALL, **named):
    return Backup(store._requests, place, scope, "0", now=lambda: "now", wait_s=WAIT_S, **named)


async def back_up(place, store, scope=ALL):
    settings, _ = await saved_settings(store._requests, scope)
    return await backup_to(place, store, scope).take(settings)


def restoration(place, store, scope=ALL, *, replaces=False, rename_to=""):
    requests = store._requests
    manifest = read_manifest(place)
    return Restoration(
        requests,
        requests.cluster_id,
        place,
        manifest,
        scope,
        replaces=replaces,
        rename_to=rename_to,
        wait_s=WAIT_S,
    )
