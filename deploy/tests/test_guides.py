"""Types the guides that continue docs/deploy.md into the packaged cluster, with TLS and tokens."""

import hashlib
import json
import shlex
import shutil
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
from machine import Boot, Machine, documented, start_cluster, wait_until_ready
from manual import Reader, examples
from sandbox import GATEWAY, Sandbox

COMMIT = hashlib.sha1(b"chat").hexdigest()
WEIGHTS = bytes(range(256)) * 4096


class GatedHub(BaseHTTPRequestHandler):
    """Has one model, my-org/chat, for the token of the guide."""

    def do_GET(self) -> None:
        lfs = {"oid": hashlib.sha256(WEIGHTS).hexdigest()}
        file = {"type": "file", "path": "model.bin", "oid": COMMIT, "lfs": lfs}
        status, body = 200, WEIGHTS
        if self.headers["Authorization"] != "Bearer hf_YOUR_TOKEN":
            status, body = 401, b""
        elif "/revision/" in self.path:
            body = json.dumps({"sha": COMMIT}).encode()
        elif "/tree/" in self.path:
            body = json.dumps([{**file, "size": len(WEIGHTS)}]).encode()
        self.send_response(status)
        if status == 401:
            self.send_header("X-Error-Code", "GatedRepo")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


@pytest.fixture
def hub(network: None) -> Iterator[str]:
    with ThreadingHTTPServer((GATEWAY, 0), GatedHub) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"http://{GATEWAY}:{server.server_port}"
        server.shutdown()


def install_ssh(directory: Path, machines: dict[str, Machine]) -> None:
    """An `ssh HOST sudo COMMAND` that enters the machine's namespaces."""
    cases = "".join(
        f'{name}) exec {shlex.join(machine.shell("")[:-1])} "${{*:3}}" ;;\n'
        for name, machine in machines.items()
    )
    (directory / "ssh").write_text(f"#!/bin/bash\ncase $1 in\n{cases}esac\nexit 255\n")
    (directory / "ssh").chmod(0o755)


def test_guides(boot: Boot, sandbox: Sandbox, release: Path, hub: str) -> None:
    machines = {name: boot(name) for name in ("m1", "m2", "m3", "n1", "n2", "n3")}
    m1, m2, m3, n1, n2, n3 = machines.values()
    (readme,) = (e for e in examples("README.md") if e.heading == "Install")
    # scripts/test-deploy.sh has run its first line.
    m1.sh(readme.command.split("\nsudo ")[1])
    for machine in m2, m3, n1, n2, n3:
        machine.sh(documented("Debian package"))
        machine.sh(f"echo HF_ENDPOINT={hub} >>/etc/mooncake/client.env")
    start_cluster(m1, [m1, m2, m3], [n1, n2], last_step=False)
    n3.sh("mkdir /nvme && mount -t tmpfs tmpfs /nvme")
    install_ssh(sandbox.dir, machines)
    home, nodes = m1.root / "root", [n1, n2]

    def shell(name: str, script: str) -> list[str]:
        if name == "every node":
            each = (shlex.join(node.shell(script)) for node in nodes)
            return ["bash", "-ec", "\n".join(each)]
        if name in machines:
            shutil.copytree(
                home / "pki", machines[name].root / "root/pki", dirs_exist_ok=True
            )
            return machines[name].shell(script)
        # The machines have neither curl nor a way into each other, so this host stands in for m1.
        if "curl " in script or "ssh " in script:
            path = f"PATH='{sandbox.dir}:{release}/bin':$PATH"
            return ["env", "-C", str(home), "bash", "-ec", f"{path}\n{script}"]
        return m1.shell(script)

    reader = Reader(shell, {hub: "https://huggingface.co"})

    def wait_for_nodes() -> None:
        for node in nodes:
            wait_until_ready(node, 9300)

    for example in examples("docs/deploy.md"):
        if example.heading == "4. Distribute a model":
            reader.run(example)
    for page in "private-models", "teams", "monitoring", "rdma", "failover", "nodes":
        for example in examples(f"docs/{page}.md"):
            # This demo starts its own cluster, so scripts/test-manual.py runs it.
            if example.heading == "Watch a failover":
                continue
            reader.run(example)
            if "enable --now" in example.command:
                nodes.append(n3)
            elif "disable --now" in example.command:
                nodes.remove(n3)
            wait_for_nodes()

    # `wait` on a packaged node, with the three variables and a `read` token.
    shutil.copy(home / "engines.token", n1.root / "root/pki/admin.token")
    variables = reader.exports["your workstation"]
    directory = n1.sh(f"{variables}mooncakectl wait chat").strip()
    assert (n1.root / directory[1:] / "model.bin").read_bytes() == WEIGHTS
    assert "n3" not in m1.sh(f"{variables}mooncakectl nodes")
    listed = json.loads(m1.sh(f"{variables}mooncakectl nodes --json"))["nodes"]
    assert any(node.get("max_transfers") == 2 for node in listed)
    jobs = json.loads(m1.sh(f"{variables}mooncakectl jobs list --json"))["jobs"]
    assert any(job.get("priority") == 5 for job in jobs)

    for example in examples("docs/tls.md"):
        n2.sh(f"cd $(mktemp -d)\n{example.command}")
