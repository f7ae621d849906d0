"""A cluster with TLS and tokens, and a remote machine that can only call out and does not see the cluster's disks.

The caller must have a network namespace of its own, as `unshare --net` gives it.
"""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Self, TypeVar

from cluster import BIN, Cluster

T = TypeVar("T")
HOST, REMOTE = "10.99.0.1", "10.99.0.2"
FIREWALL = "add table inet t; add chain inet t in { type filter hook input priority 0; policy drop; }; add rule inet t in ct state established accept; add rule inet t in iif lo accept"


def sh(*command: str | Path) -> str:
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout


def until(what: str, condition: Callable[[], T]) -> T:
    deadline = time.monotonic() + 600
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out: {what}"
        time.sleep(0.2)
    return value


class Site(Cluster):
    """Three masters, and one node `nI:1` for each list of flags. `home` is the remote machine's directory."""

    def __init__(
        self, directory: Path, nodes: list[list[str]], variables: dict[str, str] | None = None, master_flags: str = ""
    ) -> None:
        assert len(json.loads(sh("ip", "-json", "route"))) == 0, "run this under `unshare --net`"
        sh("ip", "link", "set", "lo", "up")
        super().__init__(directory / "site", secure=True, variables=variables)
        self.nodes, self.home, self.master_flags = nodes, directory / "remote", master_flags.split()
        self.api = ",https://".join(f"{HOST}:900{master}" for master in "123")

    def __enter__(self) -> Self:
        for directory in self.directory, self.home:
            directory.mkdir()
        self.connect()
        masters = [f"--master={master}={HOST}" for master in "123"]
        # Like a pod's, the nodes' certificate does not name the address that the remote machine uses.
        self.ctl("certs", "init", self.pki, *masters, "--node=*=127.0.0.1")
        (admin := self.directory / "admin-token").touch(0o600)
        admin.write_text(os.urandom(32).hex())
        self.options = [f"--ca-file={self.pki}/ca.crt", f"--token-file={admin}"]
        members = ",".join(f"{master}={HOST}:800{master}/{HOST}:900{master}" for master in "123")
        self.masters = {}
        for master in "123":
            flags = [f"--node-id={master}", f"--rpc-address={HOST}:800{master}", f"--http-address={HOST}:900{master}"]
            flags += [f"--data-dir=master-{master}", f"--initial-cluster={members}", f"--admin-token-file={admin}"]
            flags += self.master_flags
            self.start("mooncake_master", f"master-{master}", "--bootstrap", *flags, *self.tls(f"master-{master}"))
            self.masters[int(master)] = self.processes[-1]
        for node, own in enumerate(self.nodes):
            flags = [
                f"--node-id=n{node}:1",
                f"--root={self.root(node)}",
                f"--masters={HOST}:8001,{HOST}:8002,{HOST}:8003",
            ]
            flags += [
                f"--data-address={HOST}:{7000 + node}",
                f"--http-address=0.0.0.0:{9300 + node}",
                "--transport=tcp",
            ]
            self.start("mooncake_client", f"n{node}", *flags, *own, *self.tls("node"))
        until("the nodes", lambda: self.ctl("nodes", "--json", check=False).count('"status": "up"') == len(self.nodes))
        until("teams", lambda: json.loads(self.ctl("cluster", "status", "--json"))["cluster_version"] >= 11)
        self.token = self.ctl("token", "create", "trainer", "--role=operate", "--team=lab").strip()
        shutil.copy(self.pki / "ca.crt", self.home)
        return self

    def connect(self) -> None:
        hide = 'mount -t tmpfs none "$0" && echo && exec sleep infinity'
        holder = subprocess.Popen(
            ["unshare", "--net", "--mount", "sh", "-c", hide, self.directory], stdout=subprocess.PIPE
        )
        self.processes.append(holder)
        holder.stdout.readline()
        self.enter = ["nsenter", f"--target={holder.pid}", "--net", "--mount"]
        sh("ip", "link", "add", "site", "type", "veth", "peer", "uplink", "netns", str(holder.pid))
        for prefix, device, address in ([], "site", HOST), (self.enter, "uplink", REMOTE):
            sh(*prefix, "ip", "address", "add", f"{address}/24", "dev", device)
            sh(*prefix, "ip", "link", "set", device, "up")
        sh(*self.enter, "ip", "link", "set", "lo", "up")
        sh(*self.enter, "nft", FIREWALL)

    def root(self, node: int) -> Path:
        return self.directory / f"n{node}"

    def remote(self, *command: str | Path) -> list[str | Path]:
        """The command on the remote machine, with the team's token."""
        variables = [
            f"MOONCAKE_ENDPOINTS=https://{self.api}",
            f"MOONCAKE_CA_FILE={self.home}/ca.crt",
            f"MOONCAKE_TOKEN={self.token}",
        ]
        return [*self.enter, "env", f"XDG_CACHE_HOME={self.home}/cache", *variables, *command]

    def push(self, *arguments: str | Path) -> dict:
        return json.loads(sh(*self.remote(BIN / "mooncakectl", "push", "--json", *arguments)))

    def install_wheel(self, python: Path) -> Path:
        """Returns a Python on the remote machine that has this one's packages, and ours."""
        wheel = sh(Path(__file__).parents[2] / "deploy/wheel.sh", BIN / "mooncakectl", self.home).strip()
        sh(python, "-m", "venv", "--system-site-packages", self.home / "venv")
        sh(self.home / "venv/bin/pip", "install", "--quiet", "--no-index", "--disable-pip-version-check", wheel)
        return self.home / "venv/bin/python"
