"""Takes a node's samples and probes, and answers requests for its vitals."""

from __future__ import annotations

import json
import math
from collections.abc import Callable

import trio

from dynamo_py.cluster.maps.members import LEAVING
from dynamo_py.config import NodeConfig, value_of
from dynamo_py.node.background import Background
from dynamo_py.node.parts import LocalParts, MemberParts
from dynamo_py.node.vitals.client_hosts import ClientHostMeter
from dynamo_py.node.vitals.disk import DiskMeter
from dynamo_py.node.vitals.distances import DistanceMeter
from dynamo_py.node.vitals.last_backup import LastBackup
from dynamo_py.node.vitals.links import LinkMeter
from dynamo_py.node.vitals.machine import MachineMeter
from dynamo_py.node.vitals.outages import OutageMeter
from dynamo_py.runtime.loop.signal import Signal
from dynamo_py.runtime.loop.timers import LoopLag
from dynamo_py.server.diagnosis.rules.settings import COMPARED_SETTINGS
from dynamo_py.wire.client.vitals import (
    RECENT_S,
    SLOW_S,
    ClientProblems,
    ExpiringCertificate,
    GetVitals,
    NodeVitals,
    Pauses,
    RecordBackup,
    RejectedPeer,
    Vitals,
)
from dynamo_py.wire.messages import Done
from dynamo_py.wire.reasons.sentences import concern_line

SAMPLE_S = 10.0
"""Interval between samples of the free space, the links' counters and the progress of changes."""
PROBE_AGE_S_MAX = 20.0
"""Age from which the results of a probe are discarded."""
LAG_SAMPLES = 5
LAG_SLEEP_S = 0.005
"""A probe measures by how much `LAG_SAMPLES` sleeps of this length overrun."""
OBSTACLES_MAX = 3


class VitalsMeter:
    """Measures one node. Probes run only on request, so an idle node neither writes nor pings."""

    def __init__(
        self,
        local: LocalParts,
        member: MemberParts,
        background: Background,
        *,
        config: Callable[[], NodeConfig],
        why_not_serving: Callable[[], str],
        why_rejected: Callable[[], str],
        notes: Callable[[], list[str]],
        problems: Callable[[], ClientProblems],
    ) -> None:
        self._store = local.copies.store
        self._connections = local.connections
        self._clock = local.clock
        self._membership = member.membership
        self._replicas = member.in_sync_replicas
        self._has_started = member.is_serving
        self._background = background
        self._config = config
        self._why_not_serving = why_not_serving
        self._why_rejected = why_rejected
        self._notes = notes
        self._problems = problems
        self._loop_lag = local.timers.lag
        self._outages = OutageMeter(local.clock.monotonic, member.membership.has_announced_stop)
        member.membership.observe(self._outages.on_view)
        self._disk = DiskMeter(
            self._store, local.storage.own_directory, self._loop_lag, local.clock.monotonic
        )
        self._links = LinkMeter(local.connections.links, member.view)
        self._distances = DistanceMeter()
        self._client_hosts = ClientHostMeter(local.connections.of_clients)
        self._machine = MachineMeter(local.connections.environment.machine_usage)
        self._backup = LastBackup(self._store)
        self._started_s = self._progressed_s = local.clock.monotonic()
        self._work_left: tuple[object, ...] = ()
        self._probed_s = -math.inf
        self._is_probing = self._is_regional = False
        self._probe_wanted = Signal()
        self._lag_s = 0.0

    async def run(self) -> None:
        """Take samples, and run the requested probes, until cancelled."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._run_probes)
            while True:
                self._disk.sample()
                self._links.sample()
                self._distances.sample(self._links.round_trips_to_regions_s())
                self._client_hosts.sample()
                self._machine.sample()
                self._background.jobs.sample()
                self._note_progress()
                await trio.sleep(SAMPLE_S)

    async def _run_probes(self) -> None:
        while True:
            await self._probe_wanted.wait()
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._disk.probe)
                nursery.start_soon(self._links.probe, self._is_regional)
                self._lag_s = await _event_loop_lag_s()
            self._is_probing = False

    def _note_progress(self) -> None:
        """Record the time of the last progress in a membership change, to detect a stuck one.

        Any change in the amounts of remaining work counts as progress. So does having no work.
        """
        view = self._membership.view
        background = self._background
        tokens = len(view.ring.tokens_of(view.me)) if background.sender.tokens_left else 0
        # A leaving node without tokens makes progress by deleting its records and hints.
        rows = None
        if self._is_handing_over():
            stored = self._store.stats()
            rows = (stored.records, stored.hints)
        left = (tokens, len(self._replicas.incomplete()), background.step_preparation.work, rows)
        if left != self._work_left or not any(left):
            self._work_left = left
            self._progressed_s = self._clock.monotonic()

    def _is_handing_over(self) -> bool:
        """Return whether this node is leaving, and has only replicas, logs or hints left."""
        view = self._membership.view
        member = view.members.get(view.me)
        return member is not None and member.state == LEAVING and view.me not in view.ring.owners

    def _is_coming_or_going(self) -> bool:
        """Return whether a change of the membership explains why this node serves no requests."""
        view = self._membership.view
        is_filling = bool(self._replicas.incomplete()) and not self._replicas.is_suspended
        return is_filling or bool(view.why_closed) or view.me not in view.ring.owners

    def _obstacles(self) -> list[str]:
        if self._is_handing_over():
            return ["its last replicas, change logs or hints have not been accepted"]
        blocked = self._background.blocked_transfers()
        return [each.detail for each in reversed(blocked)][:OBSTACLES_MAX]

    def answer(self, asked: GetVitals) -> Vitals:
        """Return this node's vitals, and start a probe if the request wants a newer one."""
        now_s = self._clock.monotonic()
        age_s = now_s - self._probed_s
        if age_s >= PROBE_AGE_S_MAX:  # The latest probe is too old to report.
            self._links.forget_probe()
            self._lag_s = 0.0
        # `probe_age_ms` is the age from which the caller wants a new probe, or None for no probe.
        is_due = asked.probe_age_ms is not None and age_s * 1000 >= asked.probe_age_ms
        if is_due and not self._is_probing:
            self._is_probing = True
            self._is_regional = asked.is_regional
            self._probed_s = now_s
            self._probe_wanted.set()
        self._note_progress()
        return Vitals([self._with_security(self._report())])

    def _report(self) -> NodeVitals:
        """Collect this node's current measurements, except those about security."""
        config = self._config()
        view = self._membership.view
        now_s = self._clock.monotonic()
        damage = self._background.scrubber.damage
        purging = self._background.tombstone_collector.metrics()
        backup_age_s = max(0, self._clock.wall_ms() - self._backup.time_ms) // 1000
        settings = {name: value_of(config, name) for name in COMPARED_SETTINGS}
        settings["security.mode"] = self._connections.security.mode
        open_files, open_files_max = self._connections.environment.file_usage()
        http = self._connections.http_server
        return NodeVitals(
            view.name_of(view.me),
            uptime_ms=round((now_s - self._started_s) * 1000),
            is_probing=self._is_probing,
            lag_ms=round(self._lag_s * 1000),
            disk=self._disk.report(),
            unreachable=self._links.unreachable(),
            rejected=[*self._links.rejected(), *self._own_rejection()],
            links=self._links.report(),
            damage=damage.descriptions(),
            damage_advice=damage.advice(),
            damage_found=damage.found_count,
            why_not_serving="" if self._is_coming_or_going() else self._why_not_serving(),
            stalled_ms=round((now_s - self._progressed_s) * 1000),
            obstacles=self._obstacles(),
            purge_pending=max(0, round(purging["tombstones_pending"])),
            purge_overdue_s=round(purging["tombstones_overdue_seconds"]),
            backup_age_s=backup_age_s if self._backup.time_ms else None,
            backup_age_s_max=math.ceil(config.backup_age_s_max),
            notes=self._notes(),
            settings={name: json.dumps(value) for name, value in settings.items()},
            open_files=open_files,
            open_files_max=open_files_max,
            clients=self._problems(),
            pauses=recent_pauses(self._loop_lag, now_s),
            outages=self._outages.report(),
            has_started=self._has_started(),
            has_http_clients=http is not None and now_s - http.bucket_used_s < RECENT_S,
            client_hosts=self._client_hosts.report(),
            distances=self._distances.report(),
            machine=self._machine.report(),
            failed_contacts=self._links.failed_contacts(),
            was_rolled_back=self._background.rollback_detection.was_rolled_back,
        )

    def _own_rejection(self) -> list[RejectedPeer]:
        """Report this node if it is cut off, and its certificate lacks its address.

        If the address is new, the other members cannot report that: they still probe the old one.
        """
        view = self._membership.view
        if view.others_up or view.is_single_node or not (reason := self._why_rejected()):
            return []
        host = view.address_of(view.me).rpartition(":")[0].strip("[]")
        return [RejectedPeer(view.name_of(view.me), reason, host)]

    def _with_security(self, found: NodeVitals) -> NodeVitals:
        """Add the expiring certificates and the warnings about security to ``found``."""
        security = self._connections.security
        addresses = self._connections.ports.addresses
        now_s = self._connections.environment.clock.wall_ms() / 1000
        certificates = []
        for each in security.expiring():
            left_s = round(each.expires_s - now_s)
            concern = each.concern(now_s)
            certificates.append(
                ExpiringCertificate(each.file, each.subject, left_s, concern_line(concern), concern)
            )
        exposure = security.exposure(addresses.values())
        return found._replace(
            certificates=certificates,
            exposure=concern_line(exposure) if exposure else "",
            exposure_concern=exposure,
            security=security.problems(),
        )

    def record_backup(self, asked: RecordBackup) -> Done:
        """Store the current time as the time of the latest backup."""
        self._backup.record(self._clock.wall_ms())
        return Done()

    def metrics(self) -> dict[str, float]:
        """Return the metrics by name."""
        disk = self._disk.report()
        return {
            "commit_wait_seconds": disk.wait_ms / 1000,
            "disk_used_bytes": disk.used_bytes,
            "disk_free_bytes": disk.free_bytes,
            "last_backup_timestamp_seconds": self._backup.time_ms // 1000,
            "backup_age_seconds_max": self._config().backup_age_s_max,
            **self._links.metrics(),
        }


def recent_pauses(lag: LoopLag, now_s: float) -> Pauses:
    """Add up the pauses of the last `RECENT_S`."""
    spans = [each for each in lag.paused if now_s - each.last_s < RECENT_S]
    if not spans:
        return Pauses()
    seconds = (
        sum(each.total_s for each in spans),
        max(each.longest_s for each in spans),
        sum(each.length_s for each in spans),
        now_s - spans[-1].last_s,
    )
    found = Pauses(sum(each.pauses for each in spans), *(max(0, round(s * 1000)) for s in seconds))
    return found._replace(slow_periods=sum(each.longest_s >= SLOW_S for each in spans))


async def _event_loop_lag_s() -> float:
    """Return the median time by which a short sleep ends late."""
    lags_s = []
    for _ in range(LAG_SAMPLES):
        due_s = trio.current_time() + LAG_SLEEP_S
        await trio.sleep_until(due_s)
        lags_s.append(max(0.0, trio.current_time() - due_s))
    return sorted(lags_s)[LAG_SAMPLES // 2]
