"""One master and two nodes on loopback: a warm one, and a cold one that pulls slowly."""

import json
import os
import socket
import subprocess
import time
from pathlib import Path
from typing import Self

BIN = Path(os.environ["MOONCAKE_BIN"])
# The model then takes longer to arrive than any client waits in silence.
COLD_RATE = "7MiB"
RESERVED: list[socket.socket] = []


def address() -> str:
    """Stays bound without listening, so the kernel assigns the port to nobody else."""
    holder = socket.socket()
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    RESERVED.append(holder)
    return f"127.0.0.1:{holder.getsockname()[1]}"


class Cluster:
    def __init__(self, directory: Path, secure: bool, variables: dict[str, str] | None = None) -> None:
        self.variables = os.environ | (variables or {})
        self.directory, self.secure, self.processes = directory, secure, []
        self.scheme, self.token, self.pki = "https" if secure else "http", None, directory / "pki"
        self.api, self.hubs, self.options = address(), {"warm": address(), "cold": address()}, []
        self.node_addresses = {name: address() for name in self.hubs}

    def __enter__(self) -> Self:
        rpc, master = address(), []
        if self.secure:
            self.ctl("certs", "init", self.pki, "--master=1=127.0.0.1", "--node=*=127.0.0.1")
            admin = self.directory / "admin-token"
            admin.touch(0o600)
            admin.write_text(os.urandom(32).hex())
            self.options = [f"--ca-file={self.pki}/ca.crt", f"--token-file={admin}"]
            master = [f"--admin-token-file={admin}", *self.tls("master-1")]
        master += [f"--rpc-address={rpc}", f"--http-address={self.api}", f"--initial-cluster=1={rpc}/{self.api}"]
        self.start("mooncake_master", "master", "--node-id=1", "--bootstrap", "--data-dir=master", *master)
        for name, flags in (("warm", ["--hub-cache"]), ("cold", ["--hub-pull-through", f"--download-limit={COLD_RATE}"])):
            flags += [f"--node-id={name}:1", f"--root={self.directory / name}", f"--masters={rpc}", *self.tls("node")]
            flags += [f"--data-address={address()}", f"--http-address={self.node_addresses[name]}", f"--hub-address={self.hubs[name]}"]
            self.start("mooncake_client", name, *(f"--allow-source={at}" for at in ("hf://", "push://", "s3://models", self.directory)), *flags)
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        for process in self.processes:
            process.kill()
            process.wait()
        for log in self.directory.glob("*.log") if failure else ():
            print(f"--- {log.name}", *log.read_text().splitlines()[-15:], sep="\n")

    def wait_until_ready(self) -> None:
        deadline = time.monotonic() + 60
        while self.ctl("nodes", "--json", check=False).count('"status": "up"') < len(self.hubs):
            assert time.monotonic() < deadline, "the nodes did not come up"
            time.sleep(0.2)
        if self.secure:
            self.token = self.ctl("token", "create", "engine", "--role=operate", "--hf").strip()

    def tls(self, name: str) -> list[str]:
        files = {"cert": f"{name}.crt", "key": f"{name}.key", "ca": "ca.crt"}
        return [f"--tls-{kind}-file={self.pki / file}" for kind, file in files.items() if self.secure]

    def start(self, program: str, name: str, *arguments: str) -> None:
        with (self.directory / f"{name}.log").open("w") as log:
            self.processes.append(subprocess.Popen([BIN / program, *arguments], cwd=self.directory, env=self.variables, stdout=log, stderr=log))

    def attempt(self, *arguments: str | Path) -> subprocess.CompletedProcess[str]:
        command = [BIN / "mooncakectl", f"--endpoint={self.scheme}://{self.api}", *self.options, *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def ctl(self, *arguments: str | Path, check: bool = True) -> str:
        done = self.attempt(*arguments)
        assert done.returncode == 0 or not check, f"{arguments}: {done.stderr}"
        return done.stdout

    def delete_models(self) -> None:
        for model in json.loads(self.ctl("models", "list", "--json"))["models"]:
            self.ctl("models", "delete", "{model_id}@{revision}".format(**model["model_ref"]), "--all", "--yes")

    def environment(self, node: str) -> dict[str, str]:
        """All that a client needs to use the node."""
        url = f"{self.scheme}://{self.hubs[node]}"
        variables = {"HF_ENDPOINT": url, "MODEL_ENDPOINT": url}
        if self.secure:
            trust = ("SSL_CERT_FILE", "REQUESTS_CA_BUNDLE", "NODE_EXTRA_CA_CERTS")
            variables |= {"HF_TOKEN": self.token} | dict.fromkeys(trust, str(self.pki / "ca.crt"))
        return variables
