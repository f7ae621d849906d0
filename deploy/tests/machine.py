"""Clean Debian systems that run systemd, and the cluster that docs/deploy.md sets up on them."""

import shutil
from collections.abc import Callable
from pathlib import Path

from manual import examples
from sandbox import (
    WORK,
    Host,
    Sandbox,
    isolate,
    main_pid,
    make_model,
    run,
    status,
    until,
)

# Enough for systemd and the units, but not to change the clock or load modules.
CAPABILITIES = "CHOWN DAC_OVERRIDE FOWNER KILL MKNOD SETGID SETUID SETPCAP SYS_ADMIN SYS_CHROOT SYS_NICE SYS_PTRACE"


def documented(heading: str) -> str:
    """The commands directly below one heading of docs/install.md or docs/deploy.md.

    No test here asks for those of "Run in containers", which scripts/test-docker.sh runs.
    """
    pages = "install", "deploy"
    found = [example for page in pages for example in examples(f"docs/{page}.md")]
    commands = [f"{e.command.strip()}\n" for e in found if e.heading == heading]
    assert commands, heading
    return "".join(commands)


class Machine(Host):
    """A Debian system that sees neither the checkout nor the build machine's libraries."""

    def __init__(self, sandbox: Sandbox, name: str, cgroup: Path) -> None:
        super().__init__()
        # Its own disk, because the packaged --min-free would refuse models on a build machine that is nearly full.
        disk = sandbox.dir / name
        disk.mkdir(parents=True, exist_ok=True)
        run("mount", "-t", "tmpfs", "tmpfs", disk, "-osize=2G,mode=755")
        self.root, upper, work = (disk / part for part in ("root", "upper", "work"))
        for directory in self.root, upper, work, cgroup:
            directory.mkdir(parents=True)
        run(
            "mount",
            "-t",
            "overlay",
            "overlay",
            self.root,
            f"-olowerdir={WORK}/base,upperdir={upper},workdir={work}",
        )
        self.init = sandbox.spawn(
            name,
            *("sh", "-ec", 'echo 0 >"$0/cgroup.procs"; exec "$@"', cgroup),
            *isolate(self, self.root),
            *(
                "--hostname",
                name,
                "--unshare-cgroup",
                "--bind",
                cgroup,
                "/sys/fs/cgroup",
            ),
            *("--ro-bind", WORK / "dist", "/root/dist", "--cap-drop", "ALL"),
            *(
                arg
                for cap in CAPABILITIES.split()
                for arg in ("--cap-add", f"CAP_{cap}")
            ),
            *("env", "container=bwrap", "/lib/systemd/systemd", "--unit=basic.target"),
        )
        until(
            f"{name} to boot",
            lambda: Path(
                f"/proc/{main_pid(self.init)}/root/run/systemd/private"
            ).exists(),
        )

    def shell(self, script: str) -> list[str]:
        return [
            "nsenter",
            "--all",
            f"--target={main_pid(self.init)}",
            "env",
            "-i",
            "-C",
            "/root",
            "PATH=/usr/local/bin:/usr/sbin:/usr/bin",
            "bash",
            "-ec",
            script,
        ]

    def sh(self, script: str, fails: bool = False) -> str:
        return run(*self.shell(script), fails=fails)


Boot = Callable[[str], Machine]


def wait_until_ready(machine: Machine, port: int = 9003) -> None:
    url = f"https://{machine.ip}:{port}/readyz"
    until(url, lambda: status(url) == 200)


def start_cluster(
    workstation: Machine,
    masters: list[Machine],
    nodes: list[Machine],
    last_step: bool = True,
) -> Path:
    """Returns the model that the last step distributes."""
    workstation.sh(documented("1. Create the credentials"))
    model = make_model(workstation.root / "srv/models/llama")
    for machine in {*masters, *nodes} - {workstation}:
        shutil.copytree(workstation.root / "root/pki", machine.root / "root/pki")
        shutil.copytree(model, machine.root / "srv/models/llama")
    for n, machine in enumerate(masters, 1):
        script = documented("2. Start the masters")
        machine.sh(script.replace("id=1 host=m1", f"id={n} host=m{n}"))
    for n, machine in enumerate(nodes, 1):
        machine.sh(documented("3. Start the nodes").replace("host=n1", f"host=n{n}"))
    for machine in masters:
        wait_until_ready(machine)
    for machine in nodes:
        wait_until_ready(machine, 9300)
    if last_step:
        workstation.sh(documented("4. Distribute a model"))
    return model
