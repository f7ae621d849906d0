"""Hosts and containers made of Linux namespaces, on a bridge with its own DNS server."""

import itertools
import json
import os
import shutil
import signal
import ssl
import subprocess
import threading
import time
import tomllib
import urllib.error
import urllib.request
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

REPO = Path(__file__).resolve().parents[2]
WORK = Path(os.environ["DEPLOY_TEST_DIR"])
VERSION = tomllib.loads((REPO / "Cargo.toml").read_text())["workspace"]["package"][
    "version"
]
IMAGE = json.loads((WORK / "image.json").read_text())["OCIv1"]["config"]
GATEWAY = "10.77.0.1"
TIMEOUT = 120
Arg = str | Path
serials = itertools.count(2)


def run(*argv: Arg, fails: bool = False, **options: Any) -> str:
    """Returns standard output, or standard error of a command that must fail."""
    done = subprocess.run(
        argv, capture_output=True, text=True, timeout=TIMEOUT, check=False, **options
    )
    assert bool(done.returncode) == fails, (
        f"{argv[-8:]} exited with {done.returncode}\n{done.stdout}{done.stderr}"
    )
    return done.stderr if fails else done.stdout


def until(what: str, condition: Callable[[], Any], timeout: int = TIMEOUT) -> Any:
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {what}"
        time.sleep(0.3)
    return result


def status(url: str, token: str = "") -> int | None:
    """The HTTP status, if any. Like a kubelet's probe, this does not verify the certificate."""
    request = urllib.request.Request(
        url, headers={"Authorization": f"Bearer {token}"} if token else {}
    )
    try:
        with urllib.request.urlopen(
            request, timeout=5, context=ssl._create_unverified_context()
        ) as response:
            return response.status
    except urllib.error.HTTPError as error:
        return error.code
    except OSError:
        return None


def assert_closed(master: str, node: str) -> None:
    assert status(f"https://{master}/api/v1/nodes") == 401
    assert status(f"https://{node}/api/v1/holdings") == 401
    for address in master, node:
        run("curl", "-fsS", f"http://{address}/livez", fails=True)


def make_model(path: Path) -> Path:
    path.mkdir(parents=True)
    (path / "config.json").write_text("{}")
    (path / "model.safetensors").write_bytes(os.urandom(3_000_000))
    return path


def assert_staged(model: Path, stores: Iterable[Path]) -> None:
    for store in stores:
        (config,) = store.glob(f"[!.]*/{model.name}/*/*/config.json")
        run("diff", "-r", model, config.parent)


class Host:
    """A network namespace with an address that was never used before."""

    def __init__(self) -> None:
        number = next(serials)
        name = f"host{number}"
        self.ip = f"10.77.0.{number}"
        self.enter = ["nsenter", f"--net=/run/netns/{name}"]
        run("ip", "netns", "add", name)
        run(
            "ip",
            "link",
            "add",
            name,
            "up",
            "master",
            "br0",
            "type",
            "veth",
            "peer",
            "eth0",
            "netns",
            name,
        )
        run(
            *self.enter,
            "ip",
            "-batch",
            "-",
            input=f"addr add {self.ip}/24 dev eth0\nlink set eth0 up\nlink set lo up\n",
        )


class Sandbox:
    """One test's directory, DNS records and processes."""

    def __init__(self, directory: Path) -> None:
        self.dir = directory
        self.processes: list[subprocess.Popen] = []
        self.closed = threading.Event()
        self.records = directory / "hosts"
        self.records.touch()
        self.dns = self.spawn(
            "dns",
            "dnsmasq",
            "--no-daemon",
            "--conf-file=/dev/null",
            "--no-resolv",
            "--no-hosts",
            "--local=/#/",
            f"--addn-hosts={self.records}",
        )
        until("the DNS server", lambda: str(self.records) in self.log("dns"))

    def spawn(self, name: str, *argv: Arg) -> subprocess.Popen:
        with (self.dir / f"{name}.log").open("ab") as log:
            process = subprocess.Popen(
                argv, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        self.processes.append(process)
        return process

    def log(self, name: str) -> str:
        return (self.dir / f"{name}.log").read_text(errors="replace")

    def publish(self, records: Iterable[tuple[str, str]]) -> None:
        text = "".join(f"{ip} {name}\n" for name, ip in sorted(records))
        if text != self.records.read_text():
            self.records.write_text(text)
            self.dns.send_signal(signal.SIGHUP)

    def close(self) -> None:
        self.closed.set()
        for process in reversed(self.processes):
            stop(process, signal.SIGKILL)
        # pytest shows this only if the test failed.
        for log in sorted(self.dir.glob("*.log")):
            print(f"--- {log.name}\n{self.log(log.stem)[-1500:]}")
        # A cluster leaves gigabytes of unpacked images.
        mounts = run("findmnt", "--list", "--noheadings", "--output=TARGET").split()
        for mount in sorted(mounts, reverse=True):
            if self.dir in Path(mount).parents:
                run("umount", "--lazy", mount)
        shutil.rmtree(self.dir, ignore_errors=True)


def main_pid(process: subprocess.Popen) -> int:
    """Process 1 of a container, or the process itself if it has no child."""
    children = subprocess.run(
        ["pgrep", "-P", str(process.pid)], capture_output=True, check=False
    ).stdout.split()
    return int(children[0]) if children else process.pid


def stop(process: subprocess.Popen, number: int = signal.SIGTERM) -> int:
    if process.poll() is None:
        with suppress(ProcessLookupError):
            os.kill(main_pid(process), number)
    return process.wait(TIMEOUT)


def isolate(host: Host, root: Path) -> list[Arg]:
    """The start of a bubblewrap command line."""
    return [
        *host.enter,
        *("bwrap", "--unshare-pid", "--as-pid-1", "--unshare-ipc", "--unshare-uts"),
        *("--bind", root, "/", "--dev", "/dev", "--proc", "/proc"),
        *("--ro-bind", "/proc/sys", "/proc/sys", "--ro-bind", "/sys", "/sys"),
        *("--ro-bind", WORK / "resolv.conf", "/etc/resolv.conf"),
    ]


@dataclass
class Container:
    """Runs commands in the image, on a read-only root and without privilege escalation."""

    host: Host
    env: dict[str, str] = field(default_factory=dict)
    # Source, target, read-only.
    mounts: list[tuple[Arg, str, bool]] = field(default_factory=list)
    user: str = IMAGE["User"]
    capabilities: Iterable[str] = ()

    def argv(self, *command: str) -> list[Arg]:
        argv = isolate(self.host, WORK / "image")
        for source, target, read_only in self.mounts:
            argv += ["--ro-bind" if read_only else "--bind", source, target]
        uid, gid = self.user.split(":")
        allowed = "".join(f",+{name.lower()}" for name in self.capabilities)
        return [
            *argv,
            *("--remount-ro", "/", "--chdir", IMAGE["WorkingDir"], "--cap-add", "ALL"),
            *("setpriv", f"--reuid={uid}", f"--regid={gid}", "--clear-groups"),
            *("--no-new-privs", "--inh-caps=-all", f"--bounding-set=-all{allowed}"),
            *("env", "-i", *IMAGE["Env"], *map("=".join, self.env.items())),
            *command,
        ]
