"""Linux hosts for system tests. Each has its own namespaces, disk, address and a real systemd.

All hosts run inside the namespaces of a `Site`, whose network has no way out, and whose disks are
in memory. The site ends when its pipe to the test is closed, so nothing remains of a killed test.
"""

from __future__ import annotations

import os
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from itertools import count
from pathlib import Path
from subprocess import PIPE, STDOUT

from systemd_hosts.disks import PATH, SHARED, create_disk

PROGRAMS = ("ip", "nsenter", "setpriv", "pivot_root", "hostname", "groupadd", "systemctl")
"""The programs that this machine must have."""
WAIT_S = 180.0
"""Timeout for a command or a condition."""
_HERE = Path(__file__).parent


def wait_until(condition: Callable[[], object], description: str) -> None:
    deadline_s = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline_s, f"timed out waiting until {description}"
        time.sleep(0.1)


def _start(command: Sequence[str | Path]) -> subprocess.Popen[str]:
    """Start a script in a session of its own, and wait for its first line."""
    process = subprocess.Popen(command, stdin=PIPE, stdout=PIPE, text=True, start_new_session=True)
    if not process.stdout.readline():
        process.communicate()
        raise subprocess.CalledProcessError(process.returncode, command)
    return process


def _grandchild(pid: int) -> int:
    for _ in range(2):
        pid = int(Path(f"/proc/{pid}/task/{pid}/children").read_text())
    return pid


class Site:
    """A switch, and the hosts that are connected to it."""

    def __init__(self, directory: Path, names: Sequence[str]) -> None:
        """``directory`` stays empty outside the site. ``names`` are all future host names."""
        self.directory = directory
        self.addresses = {name: f"192.0.2.{number}" for number, name in enumerate(names, 1)}
        self.hosts: dict[str, Host] = {}
        self.boots = count()
        namespaces = ["--mount", "--net", "--cgroup"]
        self._process = _start(["unshare", *namespaces, "sh", _HERE / "site.sh", directory])
        self.pid = _grandchild(self._process.pid)
        self.files = Path(f"/proc/{self.pid}/root{directory}")

    def add(self, name: str, *, own_address: str = "") -> Host:
        """Boot an empty host. It resolves its own name to ``own_address``, if that is given."""
        own = {"localhost": "127.0.0.1", name: own_address or self.addresses[name]}
        create_disk(self.files / name, self.addresses | own)
        self.hosts[name] = host = Host(self, name)
        host.home.mkdir(mode=0o700, parents=True)
        host.boot()
        return host

    def ip(self, arguments: str) -> None:
        subprocess.run(["nsenter", f"-t{self.pid}", "--net", "ip", *arguments.split()], check=True)

    def close(self) -> None:
        try:
            for host in self.hosts.values():
                host.cut_power()
        finally:
            self._process.communicate()


class Host:
    """One host of a site. ``disk`` and ``home`` are its / and /root, as the test sees them."""

    def __init__(self, site: Site, name: str) -> None:
        self.name = name
        self.disk, self.home = site.files / name, site.files / "homes" / name
        self._site = site
        self._process: subprocess.Popen[str] | None = None
        self._pid = 0
        self._cable = ""

    def boot(self) -> None:
        """Start systemd, which starts the enabled services."""
        site, address = self._site, self._site.addresses[self.name]
        self._cable = f"boot{next(site.boots)}"
        group = site.directory / "groups" / self._cable
        command = ["nsenter", f"-t{site.pid}", "--mount", "--net", "--pid", "--cgroup"]
        command += ["sh", "-ec", 'mkdir "$0"; echo 0 > "$0/cgroup.procs"; exec "$@"', group]
        command += ["unshare", "--mount", "--net", "--pid", "--cgroup", "--uts", "--ipc", "--fork"]
        command += ["sh", _HERE / "boot.sh", site.directory / self.name, self.name, address]
        for place, directory in SHARED.items():
            command += [directory, place]
        self._process = process = _start(command)
        self._pid = _grandchild(process.pid)
        mac = f"02:00:00:00:00:{int(address.rpartition('.')[2]):02x}"
        site.ip(f"link add {self._cable} type veth peer eth0 address {mac} netns {self._pid}")
        site.ip(f"link set {self._cable} master switch up")
        print(file=process.stdin, flush=True)
        # Wait for the name first, because the process starts with this machine's root directory.
        first = Path(f"/proc/{self._pid}")
        wait_until(lambda: (first / "comm").read_text() == "systemd\n", "systemd runs")
        wait_until((first / "root/run/systemd/journal/stdout").exists, "the journal is open")
        self.run("systemctl start basic.target; journalctl --flush")

    def cut_power(self) -> None:
        """Kill all processes without telling any peer. The disk keeps even unflushed writes."""
        if self._process is not None:
            if self._process.poll() is None:
                self._site.ip(f"link delete {self._cable}")
                os.kill(self._pid, signal.SIGKILL)
            self._process.communicate()
            self._process = None

    def start(self, script: str) -> subprocess.Popen[str]:
        """Start a shell script as root, with pipes for its input and output."""
        assert self._process is not None, f"{self.name} is off"
        command = ["nsenter", f"-t{self._pid}", "--all", "env", "-i", "HOME=/root", f"PATH={PATH}"]
        command += ["sh", "-ec", f"cd\n{script}"]
        return subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=STDOUT, text=True)

    def run(self, script: str, *, fails: bool = False) -> str:
        """Run a shell script as root, check its exit status, and return its output."""
        process = self.start(script)
        try:
            output, _ = process.communicate(timeout=WAIT_S)
        except subprocess.TimeoutExpired:
            self.cut_power()
            process.communicate()
            raise
        assert bool(process.returncode) is fails, f"on {self.name}:\n{script}\n{output}"
        return output

    def journal(self, *options: str) -> str:
        """Return the messages in the journal, even if the host is off."""
        command = ["nsenter", f"-t{self._site.pid}", "--mount", "journalctl", "--output=cat"]
        command += [f"--directory={self._site.directory / self.name}/var/log/journal", *options]
        return subprocess.run(command, capture_output=True, text=True, check=False).stdout
