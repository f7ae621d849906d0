"""The .deb and the tarball, on clean Debian systems that run systemd."""

import re
from pathlib import Path

from machine import Boot, Machine, documented, start_cluster, wait_until_ready
from sandbox import REPO, assert_closed, assert_staged, run, status, until


def test_contents(release: Path) -> None:
    for program, flag in (
        ("mooncake_master", "--data-dir"),
        ("mooncake_client", "--masters"),
        ("mooncakectl", "--endpoint"),
    ):
        libraries = re.findall(r"=> (.*)", run("ldd", release / "bin" / program))
        assert all(
            path.startswith((str(release), "/lib", "/usr/lib")) for path in libraries
        ), libraries
        assert flag in run("man", "-M", release / "share/man", program)
        script = release / "share/bash-completion/completions" / program
        assert flag in script.read_text()
        run("bash", "-ec", '. "$0"; complete -p "$1"', script, program)
    licenses = release / "share/doc/mooncake-distribution/licenses"
    bundled = [
        re.findall(r"lib([a-z0-9]+)", path.name)[0]
        for path in release.glob("lib/mooncake/*")
    ]
    for name in "tokio", "aws-lc-sys", *bundled:
        assert any(path.is_file() for path in licenses.glob(f"*{name}*/**/*")), name


def test_manual_has_the_examples_and_no_dead_links(release: Path) -> None:
    manual = release / "share/doc/mooncake-distribution"
    for example in REPO.glob("examples/*.py"):
        assert (manual / "examples" / example.name).read_text() == example.read_text()
    links = [
        page.parent / target
        for page in manual.rglob("*.md")
        if not page.is_relative_to(manual / "licenses")
        for target in re.findall(r"\]\((?!\w+:)([^)#]+)", page.read_text())
    ]
    assert len(links) > 100
    assert [link for link in links if not link.exists()] == []


def test_documented_cluster(boot: Boot) -> None:
    m1, m2, m3, n1, n2 = map(boot, ["m1", "m2", "m3", "n1", "n2"])
    for machine in m1, m2, m3, n1:
        machine.sh(documented("Debian package"))
    n2.sh(documented("Tarball"))
    m1.sh("systemctl is-enabled mooncake-master mooncake-client", fails=True)

    model = start_cluster(m1, [m1, m2, m3], [n1, n2])
    assert_closed(f"{m1.ip}:9003", f"{n1.ip}:9300")
    audit = "".join(m.sh("cat /var/log/mooncake/audit.log") for m in (m1, m2, m3))
    assert re.search(r'"caller":"\(admin-token-file\)".*llama', audit), audit
    m2.sh(
        "systemctl start mooncake-backup; mooncake_master snapshot verify /var/lib/mooncake-backup/*.mcb"
    )

    # An upgrade leaves the process and its settings alone; a purge stops it and keeps the models.
    state = "systemctl show -p MainPID mooncake-client; cat /etc/mooncake/client.toml"
    before = n1.sh(state)
    n1.sh("dpkg -i dist/*.deb")
    assert n1.sh(state) == before
    n1.sh("dpkg --purge mooncake-distribution")
    assert status(f"https://{n1.ip}:9300/livez") is None
    assert_staged(model, (n.root / "var/lib/mooncake-models" for n in (n1, n2)))


def test_units_outlast_sighup_and_a_full_disk(boot: Boot) -> None:
    m1, m2, m3, n1 = machines = [boot(name) for name in ("m1", "m2", "m3", "n1")]
    for machine in machines:
        machine.sh(documented("Debian package"))
    start_cluster(m1, [m1, m2, m3], [n1])

    for machine, role, port in (m2, "master", 9003), (n1, "client", 9300):
        unit = f"mooncake-{role}"
        pid = f"systemctl show -p MainPID {unit}"
        before = machine.sh(pid)
        machine.sh(f"systemctl kill -s HUP {unit}; systemctl reload {unit}; sleep 1")
        assert machine.sh(pid) == before

        def restarts(machine: Machine = machine, unit: str = unit) -> int:
            return int(machine.sh(f"systemctl show --value -p NRestarts {unit}"))

        machine.sh("cat /dev/zero >/var/lib/filler", fails=True)
        # A client survives a full disk, so each program is also killed. 0.3.0's units gave up after ten starts.
        until(
            "eleven restarts",
            lambda machine=machine, unit=unit: (
                machine.sh(f"systemctl kill -s KILL {unit} || true") or restarts() > 10
            ),
        )
        machine.sh("rm /var/lib/filler")
        wait_until_ready(machine, port)
