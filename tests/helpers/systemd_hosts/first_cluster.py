"""Runs the commands of docs/operate/first-cluster.md on a site, as a reader of that page would."""

from __future__ import annotations

import json
import re
import shutil
from typing import Any

from systemd_hosts import Host, Site
from systemd_hosts.disks import ROOT

PAGE = (ROOT / "docs/operate/first-cluster.md").read_text()
BLOCKS = re.findall(r"^```\w+\n(.*?)^```", PAGE, re.M | re.S)


def block(words: str) -> str:
    """Return the page's only block that contains ``words``."""
    (found,) = [each for each in BLOCKS if words in each]
    return found


def check_output(commands: str, output: str) -> None:
    """Compare ``output`` with the block below ``commands``, in which … stands for any text."""
    shown = " ".join(BLOCKS[BLOCKS.index(commands) + 1].split())
    pattern = ".*".join(re.escape(part.strip()) for part in shown.split("…"))
    assert re.fullmatch(pattern, " ".join(output.split())), output


class Operator:
    """Works on a workstation that has a checkout, and has created the certificates (step 1)."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.workstation = site.add("workstation")
        checkout = self.workstation.home / "checkout"
        shutil.copytree(ROOT / "tools/deploy", checkout / "tools/deploy")
        shutil.copy(ROOT / "pyproject.toml", checkout)
        self._config = checkout / "tools/deploy/node.toml"
        self.workstation.run(f"cd checkout\n{block('security init')}")
        exports = re.findall(r"^export .*", block("DYN_CREDENTIAL=cert:"), re.M)
        self.profile = "\n".join(["cd checkout", ". ~/dyn/bin/activate", *exports, ""])
        """The commands that restore the state of the operator's shell."""

    def run(self, script: str, *, fails: bool = False) -> str:
        return self.workstation.run(self.profile + script, fails=fails)

    def configure(self, **settings: object) -> None:
        """Edit node.toml for the machines that are installed from now on."""
        text = self._config.read_text()
        for name, value in settings.items():
            others = re.sub(rf"^{name} = .*", "", text, flags=re.M)
            text = f"{name} = {json.dumps(value)}\n{others}"
        self._config.write_text(text)

    def certify(self, host: Host) -> None:
        self.run(block("security renew").replace("d.example", host.name))

    def install(self, host: Host, *, fails: bool = False) -> None:
        """Carry out step 2 for one host."""
        self.run(re.sub(r"for host in .*;", f"for host in {host.name};", block("scp -r")))
        host.run(block("systemctl enable"), fails=fails)

    def nodes(self) -> list[dict[str, Any]]:
        return json.loads(self.run("dyn-cli cluster status --json 2>/dev/null"))["nodes"]


def service(host: Host, name: str) -> str:
    """Return a property of the host's service, such as ``ActiveState``."""
    return host.run(f"systemctl show dynamo-py --value --property {name}").strip()
