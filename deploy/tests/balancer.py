"""A shipped load balancer, set up with TLS as docs/high-availability.md says."""

import re
import shutil
import subprocess
from pathlib import Path

from machine import Machine
from sandbox import REPO, Host, Sandbox, run, status, until


class Balancer(Host):
    def __init__(self, sandbox: Sandbox, kind: str) -> None:
        super().__init__()
        self.sandbox, self.kind, self.dir = sandbox, kind, sandbox.dir / kind
        self.url = f"https://{self.ip}:9000"
        self.process: subprocess.Popen | None = None
        self.dir.mkdir()

    def install(self, pki: Path) -> None:
        for kind in "crt", "key":
            source = pki / f"server-{self.ip}.{kind}"
            shutil.copy(source, self.dir / f"balancer.{kind}")

    def restart(self, ca: Path, masters: list[Machine]) -> None:
        name = {"haproxy": "haproxy.cfg", "nginx": "nginx.conf"}[self.kind]
        lines = []
        for line in (REPO / "deploy" / name).read_text().splitlines():
            if "127.0.0.1:9003" in line:
                for number, master in enumerate(masters, 1):
                    server = line.replace("127.0.0.1", master.ip)
                    lines.append(server.replace("MASTER_1", f"MASTER_{number}"))
            elif not re.search(r"127.0.0.1:90[12]3", line):
                lines.append(line.replace("127.0.0.1:9000", f"{self.ip}:9000"))
        text = "\n".join(lines).replace("/etc/mooncake/tls", str(self.dir)) + "\n"
        (self.dir / name).write_text(text)
        run("sh", "-c", re.findall(r"sed -i .*", text)[0], cwd=self.dir)
        shutil.copy(ca, self.dir / "ca.crt")
        if self.process:
            self.process.terminate()
            self.process.wait()
        options = {
            "haproxy": ["-db", "-f"],
            "nginx": ["-g", "daemon off; master_process off;", "-c"],
        }[self.kind]
        self.process = self.sandbox.spawn(
            self.kind, *self.enter, self.kind, *options, self.dir / name
        )
        self.wait()

    def wait(self) -> None:
        until(self.kind, lambda: status(f"{self.url}/readyz") == 200)
