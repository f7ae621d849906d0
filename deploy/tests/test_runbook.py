"""Runs the commands of docs/operations.md on the packaged cluster, which has TLS and tokens."""

import json
import re
import shutil

from machine import Boot, Machine, documented, start_cluster, wait_until_ready
from sandbox import REPO, Sandbox, status, until

# Commands that the text mentions outside its examples. The test runs all others.
NOT_RUN = {
    "mooncakectl cluster": "names a group of commands",
    "mooncakectl apply": "needs the reader's pin file",
    "mooncakectl pin update": "needs the reader's pin and source",
    "mooncakectl jobs get": "needs the reader's job id",
}


class Runbook:
    def __init__(self) -> None:
        text = (REPO / "docs/operations.md").read_text()
        self.examples: dict[str, list[str]] = {}
        self.mentioned: set[str] = set()
        fence = re.compile(r"^ *```\w*\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
        for section in text.split("\n## "):
            self.examples[section.splitlines()[0]] = fence.findall(section)
            for code in re.findall(r"`([^`]+)`", fence.sub("", section)):
                if re.match(r"(mooncakectl|mooncake_\w+|systemctl|curl|sudo)\s", code):
                    self.mentioned.add(" ".join(code.split()))
        (self.environment,) = self.examples.pop("# Operations")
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


def test_runbook(boot: Boot, sandbox: Sandbox) -> None:
    names = ["m1", "m2", "m3", "m4", "m5", "n1"]
    m1, m2, m3, m4, m5, n1 = machines = [boot(name) for name in names]
    addresses = [machine.ip for machine in machines]
    sandbox.publish([*zip(names, addresses), ("m2.example", m2.ip)])
    for machine in machines:
        machine.sh(documented("Debian package"))
    desk = n1  # the workstation
    start_cluster(desk, [m1, m2, m3], [n1])
    book = Runbook()

    def get(command: str) -> dict:
        return json.loads(desk.sh(f"{book.environment}mooncakectl {command} --json"))

    def voters() -> dict[int, str]:
        members = get("cluster status")["members"]
        return {m["id"]: m["rpc_address"] for m in members if m["role"] != "learner"}

    def copy(path: str, machine: Machine) -> None:
        shutil.copytree(desk.root / path, machine.root / path, dirs_exist_ok=True)

    def wait_until_listening(machine: Machine) -> None:
        """`systemctl` returns before that, and the test changes machines faster than a person."""
        url = f"https://{machine.ip}:9003/livez"
        until(url, lambda: status(url) == 200)

    def start_master(machine: Machine, number: int) -> None:
        identity = {"id": str(number), "host": f"m{number}"}
        book.run("Add a master", desk, None, None, **identity)
        copy("root/pki", machine)
        book.run("Add a master", None, machine, None, **identity)
        wait_until_listening(machine)

    book.run("Diagnose", desk)
    assert book.mentioned >= NOT_RUN.keys()
    for command in sorted(book.mentioned - NOT_RUN.keys()):
        desk.sh(book.environment + command)

    start_master(m4, 4)
    book.run("Add a master", None, None, desk)
    assert voters().keys() == {1, 2, 3, 4}
    book.run("Remove a master", desk)
    assert voters().keys() == {1, 2, 4}
    book.run("Transfer leadership", desk)
    assert get("cluster status")["leader_id"] == 2

    book.run("Change addresses", desk, None, None)
    copy("root/pki", m2)
    book.run("Change addresses", None, m2, None)
    wait_until_listening(m2)
    book.run("Change addresses", None, None, desk)
    assert voters()[2] == "m2.example:50051"
    desk.sh(book.environment + "mooncakectl --endpoint https://m2.example:9003 nodes")

    pid = "systemctl show -p MainPID mooncake-master"
    before = m1.sh(pid)
    book.run("Restart or upgrade", m1, desk)
    assert m1.sh(pid) != before

    m2.sh("systemctl stop mooncake-master")
    start_master(m5, 5)
    book.run("Replace a master", desk)
    assert voters().keys() == {1, 4, 5}

    book.run("Back up", desk)
    saved = {job["job_id"] for job in get("jobs list")["jobs"]}

    for machine in m4, m5:
        machine.sh("systemctl stop mooncake-master")
    book.run("Recover from quorum loss", m1, m1)
    wait_until_ready(m1)
    assert voters().keys() == {1}

    def wait_for_node() -> None:
        until("n1", lambda: get("nodes")["nodes"][0].get("max_transfers") == 2)

    book.run("Limit a node's bandwidth", n1)
    book.run("Limit concurrent transfers", n1, None)
    wait_for_node()
    book.run("Limit concurrent transfers", None, desk)
    assert get("jobs list")["jobs"][0]["priority"] == 5

    epoch = get("cluster status")["recovery_epoch"]
    copy("backup", m1)
    (backup,) = desk.sh("ls /backup/*.mcb").split()
    book.run("Restore", m1, m1, backup=backup)
    wait_until_ready(m1)
    assert get("cluster status")["recovery_epoch"] > epoch > 0
    assert {job["job_id"] for job in get("jobs list")["jobs"]} == saved
    wait_for_node()

    book.run("Rebuild without a backup", m1, desk, m1)
    wait_until_ready(m1)
    until("the node's models", lambda: get("models")["models"])
    assert not get("jobs list")["jobs"]

    assert not book.not_run
