"""When a node tells systemd that it is ready, and which failures end the restarts."""

from __future__ import annotations

import errno
import math
import os
import socket
import ssl
from contextlib import closing
from types import SimpleNamespace

import pytest
import trio

from dynamo_py.errors import Damaged, DiskFull, InvalidRequest, NodeRemoved, WrongState
from dynamo_py.node.systemd.notifications import SERVING, ChildReports, notifier_of
from dynamo_py.node.systemd.service import (
    MISCONFIGURED,
    PEER_WAIT_S,
    REMOVED,
    SEED_WAIT_S,
    NodeService,
)


@pytest.fixture
def reports():
    with closing(ChildReports(watchdog_s=2)) as created:
        yield created


def test_the_watchdog_is_fed_only_after_readiness_has_been_delivered(tmp_path_factory):
    address = str(tmp_path_factory.mktemp("n") / "socket")
    with (
        closing(notifier_of({"NOTIFY_SOCKET": address})) as notifier,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd,
    ):
        notifier.report("lost", is_ready=True)
        systemd.bind(address)
        received = []
        for is_ready in (False, True, False):
            notifier.report("two\nlines", is_ready=is_ready)
            received.append([line.split("=")[0] for line in systemd.recv(99).decode().split("\n")])
    assert received == [["STATUS"], ["READY", "STATUS"], ["WATCHDOG", "STATUS"]]


def test_a_watchdog_that_is_meant_for_another_process_is_ignored():
    assert notifier_of({}) is None
    for pid, expected_s in ((os.getpid(), 2), (os.getppid(), math.inf)):
        variables = {"NOTIFY_SOCKET": "@x", "WATCHDOG_USEC": "2000000", "WATCHDOG_PID": str(pid)}
        with closing(notifier_of(variables)) as notifier:
            assert notifier.watchdog_s == expected_s


@pytest.mark.parametrize(
    ("is_member", "reason", "delay_s"),
    [
        (True, "", 0),
        (True, "staged", 0),
        (True, "no majority", PEER_WAIT_S),
        (False, "no seed", SEED_WAIT_S),
    ],
)
async def test_readiness_waits_for_the_own_start_but_not_long_for_other_machines(
    reports, nursery, autojump_clock, is_member, reason, delay_s
):
    async def seconds_until_ready(limit_s):
        began_s = trio.current_time()
        while not reports.is_ready and trio.current_time() < began_s + limit_s:
            await trio.sleep(0.25)
            reports.receive(trio.current_time())
        return trio.current_time() - began_s if reports.is_ready else None

    node = SimpleNamespace(why_not_serving=lambda: reason, is_waiting_for_seed=False)
    node.is_staged = reason == "staged"
    started = trio.Event()
    nursery.start_soon(NodeService(reports.notifier).report, node, started)
    assert await seconds_until_ready(PEER_WAIT_S + 1) is None
    node.is_waiting_for_seed = not is_member
    if is_member:
        started.set()
    assert await seconds_until_ready(PEER_WAIT_S + 1) == pytest.approx(delay_s, abs=0.6)
    assert reports.status == (reason or SERVING)


@pytest.mark.parametrize(
    ("error", "cause", "status"),
    [
        (InvalidRequest("no certificate"), None, MISCONFIGURED),
        (WrongState("the port is in use"), OSError(), MISCONFIGURED),
        (NodeRemoved("removed"), None, REMOVED),
        (WrongState("out of memory"), MemoryError(), None),
        (WrongState("the records are lost"), Damaged("no state"), None),
        (DiskFull("no space"), None, None),
    ],
)
def test_only_settings_and_removals_end_the_restarts(reports, error, cause, status):
    error.__cause__ = cause
    assert NodeService(reports.notifier).final_status(error) == status


def certificate_error(code):
    error = ssl.SSLCertVerificationError()
    error.verify_code = code
    return error


@pytest.mark.parametrize(
    ("cause", "status"),
    [
        (OSError(errno.EADDRNOTAVAIL, ""), None),
        (socket.gaierror(socket.EAI_AGAIN, ""), None),
        pytest.param(certificate_error(9), None, id="not yet valid"),
        pytest.param(certificate_error(10), MISCONFIGURED, id="expired"),
        (OSError(errno.EADDRINUSE, ""), MISCONFIGURED),
    ],
)
def test_a_member_is_restarted_if_its_network_or_clock_is_late(reports, cause, status):
    error, inner = WrongState("cannot start"), WrongState("cannot listen")
    error.__cause__, inner.__cause__ = inner, cause
    service = NodeService(reports.notifier)
    assert service.final_status(error) == MISCONFIGURED
    service.has_run_before = True
    assert service.final_status(error) == status
