"""Run these tests with scripts/test-deploy.sh, which builds their inputs."""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from sandbox import GATEWAY, WORK, Sandbox, run


@pytest.fixture(scope="session")
def release(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The unpacked tarball."""
    directory = tmp_path_factory.mktemp("a release")
    run("sha256sum", "--check", "SHA256SUMS", cwd=WORK / "dist")
    run(
        "tar", "-xf", *WORK.glob("dist/*.tar.gz"), "--strip-components=1", cwd=directory
    )
    return directory


@pytest.fixture(scope="session")
def network() -> None:
    assert os.getpid() == 1, (
        "these tests change mounts and networks: use scripts/test-deploy.sh"
    )
    os.umask(0o022)
    run("mount", "-t", "tmpfs", "tmpfs", "/run")
    run("ip", "link", "set", "lo", "up")
    # Without a fixed MAC address, a bridge changes it as ports are added.
    run(
        "ip",
        "link",
        "add",
        "br0",
        "up",
        "address",
        "02:00:00:00:00:01",
        "type",
        "bridge",
    )
    run("ip", "addr", "add", f"{GATEWAY}/24", "dev", "br0")
    (WORK / "resolv.conf").write_text(f"nameserver {GATEWAY}\n")
    run("mount", "--bind", WORK / "resolv.conf", "/etc/resolv.conf")


@pytest.fixture
def sandbox(network: None, tmp_path: Path) -> Iterator[Sandbox]:
    sandbox = Sandbox(tmp_path)
    yield sandbox
    sandbox.close()


def pytest_terminal_summary(terminalreporter: Any) -> None:
    for report in terminalreporter.getreports("passed"):
        for name, value in report.user_properties:
            terminalreporter.write_line(f"{name}: {value}")
