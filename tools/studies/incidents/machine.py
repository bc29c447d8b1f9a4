"""Small disks and a faulty network, which need Linux and root.

The study first moves into a network namespace and a mount namespace of its own. Its packets
therefore cannot leave the machine, several studies cannot disturb each other, and the kernel
removes all links and mounts even if the study is killed.
"""

from __future__ import annotations

import ctypes
import os
import re
import shutil
import subprocess
from contextlib import ExitStack
from functools import cache
from pathlib import Path

from dyn_cli.framework.failures import Failed

DISK_MIB = 512
"""The size of a small disk. A tenth of it is well above the reserve that a node keeps."""
SUBNET = "10.77.0"
_CLONE_NEWNS, _CLONE_NEWNET = 0x20000, 0x40000000


class NotRun(Failed):
    """The machine lacks a prerequisite of an incident, or the fault had no effect."""


def _run(command: str, *arguments: str) -> str:
    """Run a command, which is split at spaces, and return its output. Raises `NotRun`."""
    try:
        done = subprocess.run(
            [*command.split(), *arguments], capture_output=True, text=True, check=False
        )
    except OSError as error:
        raise NotRun(f"{command}: {error.strerror}") from error
    if done.returncode:
        raise NotRun(f"{command}: {done.stderr.strip()}")
    return done.stdout


@cache
def isolate() -> bool:
    """Move this process into its own namespaces, and return whether that was possible.

    Make the first call before any thread starts, because it moves only the calling thread.
    """
    unshare = getattr(ctypes.CDLL(None), "unshare", None)
    # The system call returns 0 on success.
    if not unshare or not shutil.which("ip") or unshare(_CLONE_NEWNS | _CLONE_NEWNET):
        return False
    _run("ip link set lo up")
    # Keep this study's mounts, and the names of its network namespaces, from the rest of the
    # machine.
    _run("mount --make-rprivate /")
    _run("mount -t tmpfs -o X-mount.mkdir tmpfs /run/netns")
    return True


def _require_isolation() -> None:
    if not isolate():
        raise NotRun("it needs Linux, root and iproute2")


class SmallDisk:
    """A tmpfs that stays mounted until ``cleanup`` is closed."""

    def __init__(self, directory: Path, cleanup: ExitStack) -> None:
        _require_isolation()
        self._directory = directory
        directory.mkdir()
        _run(f"mount -t tmpfs -o size={DISK_MIB}m,mode=700 tmpfs", str(directory))
        cleanup.callback(_run, "umount --lazy", str(directory))

    @property
    def used_share(self) -> float:
        """The used part of the disk, from 0 to 1."""
        usage = shutil.disk_usage(self._directory)
        return usage.used / usage.total

    def fill(self, share: float) -> None:
        """Grow a file until this share of the disk is used. Raises `OSError`."""
        usage = shutil.disk_usage(self._directory)
        if (missing_bytes := int(share * usage.total) - usage.used) > 0:
            with (self._directory / "filler").open("ab") as file:
                os.posix_fallocate(file.fileno(), file.tell(), missing_bytes)


class Bridges:
    """A namespace for each node, on one of two connected bridges. The study is on the near one."""

    def __init__(self, near: range, far: range, cleanup: ExitStack) -> None:
        """Create the bridges "near" and "far", and attach the nodes with these numbers to them.

        Each link is a veth pair, which is a virtual cable with a device at each end. One pair
        connects the bridges. Closing ``cleanup`` removes everything.
        """
        _require_isolation()
        _run("ip link add name near-end type veth peer name far-end")
        cleanup.callback(_run, "ip link delete near-end")
        for bridge, nodes in (("near", near), ("far", far)):
            _run(f"ip link add name {bridge} up type bridge")
            cleanup.callback(_run, f"ip link delete {bridge}")
            _run(f"ip link set {bridge}-end master {bridge} up")
            for node in nodes:
                _run(f"ip netns add n{node}")
                cleanup.callback(_run, f"ip netns delete n{node}")
                _run(f"ip link add name to-n{node} type veth peer name eth0 netns n{node}")
                cleanup.callback(_run, f"ip link delete to-n{node}")
                _run(f"ip link set to-n{node} master {bridge} up")
                _run(f"ip -n n{node} address add {self.host(node)}/24 dev eth0")
                _run(f"ip -n n{node} link set eth0 up")
                _run(f"ip -n n{node} link set lo up")
        # This is the study's own address, from which its clients reach the nodes.
        _run(f"ip address add {SUBNET}.254/24 dev near")

    @staticmethod
    def host(node: int) -> str:
        """Return a node's IP address."""
        return f"{SUBNET}.{node}"

    @staticmethod
    def prefix(node: int) -> str:
        """Return the prefix that runs a command in a node's namespace."""
        return f"ip netns exec n{node}"

    def drop(self, node: int, match: str) -> None:
        """Drop a node's incoming packets if they match an nftables expression."""
        _run(
            f"{self.prefix(node)} nft",
            "add table ip faults; add chain ip faults input { type filter hook input priority 0; };"
            f" add rule ip faults input iifname eth0 {match} counter drop",
        )

    def dropped_packets(self, node: int) -> int:
        """Return the number of packets that a node has lost because of `drop`."""
        rules = _run(f"{self.prefix(node)} nft list ruleset")
        return sum(map(int, re.findall(r"packets (\d+)", rules)))

    def limit(self, kbit_per_s: int) -> None:
        """Limit each direction of the link between the bridges."""
        for end in ("near-end", "far-end"):
            _run(f"tc qdisc add dev {end} root tbf rate {kbit_per_s}kbit burst 4kb latency 200ms")
