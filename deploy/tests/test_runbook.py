"""Runs the commands of docs/operations.md and docs/recovery.md on the packaged cluster, behind each load balancer."""

import json
import re
import shutil
import time

import pytest
from balancer import Balancer
from machine import Boot, Machine, documented, start_cluster
from manual import examples
from sandbox import REPO, Sandbox, until

# Commands that the text mentions outside its examples. The test runs all others.
NOT_RUN = {
    "mooncakectl cluster": "names a group of commands",
    "mooncakectl apply": "needs the reader's pin file",
}


class Runbook:
    def __init__(self, endpoint: str) -> None:
        self.examples: dict[str, list[str]] = {}
        self.mentioned: set[str] = set()
        for page in "docs/operations.md", "docs/recovery.md":
            for example in examples(page):
                self.examples.setdefault(example.heading, []).append(example.command)
            prose = re.sub(r"(?ms)^```.*?^```$", "", (REPO / page).read_text())
            for code in re.findall(r"`([^`]+)`", prose):
                if re.match(r"(mooncakectl|mooncake_\w+|systemctl|curl|sudo)\s", code):
                    self.mentioned.add(" ".join(code.split()))
        (environment,) = self.examples.pop("Maintenance")
        self.environment = re.sub(r"(?<=ENDPOINTS=)\S+", endpoint, environment)
        self.not_run = {script for group in self.examples.values() for script in group}

    def run(self, heading: str, *machines: Machine | None, **changes: str) -> str:
        """Runs each example of a section on its machine, unless that is None. `changes` sets its variables."""
        output = ""
        for script, machine in zip(self.examples[heading], machines, strict=True):
            if machine is None:
                continue
            self.not_run.discard(script)
            for name, value in changes.items():
                script = re.sub(rf"\b{name}=\S+", f"{name}={value}", script, count=1)
            is_local = script.startswith("# On your workstation")
            output += machine.sh(self.environment * is_local + script)
        return output


def rotate_authority(desk: Machine, masters: list[Machine], balancer: Balancer) -> None:
    """The steps of docs/tls.md. The workstation is also the only node."""
    pki, new = desk.root / "root/pki", desk.root / "root/new"
    desk.sh(
        documented("1. Create the credentials").splitlines()[0].replace("pki", "new")
    )
    desk.sh(f"mooncakectl certs issue new --server {balancer.ip}")

    def trust(authorities: str) -> None:
        (pki / "ca.crt").write_text(authorities)
        for machine in *masters, desk:
            (machine.root / "etc/mooncake/ca.crt").write_text(authorities)
        balancer.restart(pki / "ca.crt", masters)
        # Programs read their files every second.
        time.sleep(2)

    trust((pki / "ca.crt").read_text() + (new / "ca.crt").read_text())
    files = [(m, "master", f"master-{n}") for n, m in enumerate(masters, 1)]
    for machine, role, stem in *files, (desk, "node", "node-n1_50052"):
        for kind in "crt", "key":
            target = machine.root / f"etc/mooncake/{role}.{kind}"
            target.write_bytes((new / f"{stem}.{kind}").read_bytes())
    time.sleep(2)
    balancer.wait()
    balancer.install(new)
    trust((new / "ca.crt").read_text())
    shutil.copytree(new, pki, dirs_exist_ok=True)


@pytest.mark.parametrize("kind", ["haproxy", "nginx"])
def test_runbook(boot: Boot, sandbox: Sandbox, kind: str) -> None:
    names = ["m1", "m2", "m3", "m4", "m5", "n1"]
    m1, m2, m3, m4, m5, n1 = machines = [boot(name) for name in names]
    addresses = [machine.ip for machine in machines]
    sandbox.publish([*zip(names, addresses), ("m2.example", m2.ip)])
    for machine in machines:
        machine.sh(documented("Debian package"))
    desk = n1  # the workstation
    start_cluster(desk, [m1, m2, m3], [n1])
    balancer = Balancer(sandbox, kind)
    book, ca = Runbook(balancer.url), desk.root / "root/pki/ca.crt"
    desk.sh(f"mooncakectl certs issue pki --server {balancer.ip}")
    balancer.install(ca.parent)
    balancer.restart(ca, [m1, m2, m3])
    rotate_authority(desk, [m1, m2, m3], balancer)
    desk.sh(book.environment + "mooncakectl cluster drill --yes --duration 2s")

    def get(command: str) -> dict:
        return json.loads(desk.sh(f"{book.environment}mooncakectl {command} --json"))

    def voters() -> dict[int, str]:
        members = get("cluster status")["members"]
        return {m["id"]: m["rpc_address"] for m in members if m["role"] != "learner"}

    def copy(path: str, machine: Machine) -> None:
        shutil.copytree(desk.root / path, machine.root / path, dirs_exist_ok=True)

    def start_master(machine: Machine, number: int) -> None:
        identity = {"id": str(number), "host": f"m{number}"}
        book.run("Add a master", desk, None, None, **identity)
        copy("root/pki", machine)
        book.run("Add a master", None, machine, None, **identity)

    book.run("Diagnose", desk)
    assert book.mentioned >= NOT_RUN.keys()
    for command in sorted(book.mentioned - NOT_RUN.keys()):
        desk.sh(book.environment + command)

    start_master(m4, 4)
    book.run("Add a master", None, None, desk)
    assert voters().keys() == {1, 2, 3, 4}
    balancer.restart(ca, [m1, m2, m4])
    book.run("Remove a master", desk)
    assert voters().keys() == {1, 2, 4}
    book.run("Transfer leadership", desk)
    assert get("cluster status")["leader_id"] == 2

    book.run("Change addresses", desk, None, None)
    copy("root/pki", m2)
    book.run("Change addresses", None, m2, None)
    book.run("Change addresses", None, None, desk)
    assert voters()[2] == "m2.example:50051"
    desk.sh(book.environment + "mooncakectl --endpoint https://m2.example:9003 nodes")

    pid = "systemctl show -p MainPID mooncake-master"
    before = m1.sh(pid)
    book.run("Change settings", m1)
    assert m1.sh(pid) == before
    book.run("Restart or upgrade", m1, desk)
    assert m1.sh(pid) != before

    m2.sh("systemctl stop mooncake-master")
    start_master(m5, 5)
    book.run("Replace a master", desk)
    # The balancer accepts the new master's certificate.
    balancer.restart(ca, [m5] * 3)
    assert voters().keys() == {1, 4, 5}
    balancer.restart(ca, [m1, m4, m5])

    book.run("Back up", desk)
    saved = {job["job_id"] for job in get("jobs list")["jobs"]}

    for machine in m4, m5:
        machine.sh("systemctl stop mooncake-master")
    book.run("Recover from quorum loss", m1, m1)
    balancer.wait()
    assert voters().keys() == {1}

    def wait_for_node() -> None:
        until("n1", lambda: get("nodes")["nodes"][0].get("max_transfers") == 2)

    # A setting and a job that the backup lacks.
    n1.sh("echo 'max_transfers = 2' >>/etc/mooncake/client.toml")
    n1.sh("systemctl restart mooncake-client")
    wait_for_node()
    desk.sh(book.environment + "mooncakectl distribute /srv/models/llama --all --watch")

    epoch = get("cluster status")["recovery_epoch"]
    copy("backup", m1)
    (backup,) = desk.sh("ls /backup/*.mcb").split()
    book.run("Restore", m1, m1, backup=backup)
    balancer.wait()
    assert get("cluster status")["recovery_epoch"] > epoch > 0
    assert {job["job_id"] for job in get("jobs list")["jobs"]} == saved
    wait_for_node()

    book.run("Rebuild without a backup", m1, desk, m1)
    balancer.wait()
    until("the node's models", lambda: get("models")["models"])
    assert not get("jobs list")["jobs"]

    assert not book.not_run
