"""The files that `deploy/package.sh --all` writes."""

import hashlib
import json
import os
import shutil
from pathlib import Path

import yaml
from machine import documented
from sandbox import IMAGE, REPO, VERSION, WORK, run

DIST = WORK / "dist"
VALIDATE = """
import sys
from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator
sys.exit(JsonStrictValidator(SchemaVersion.V1_6).validate_str(sys.stdin.read()))
"""


def components(pattern: str) -> list[dict]:
    (path,) = DIST.glob(pattern)
    run(WORK / "validator/bin/python", "-c", VALIDATE, input=path.read_text())
    return json.loads(path.read_text())["components"]


def test_every_file_has_a_checksum() -> None:
    checked = run("sha256sum", "--check", "SHA256SUMS", cwd=DIST).splitlines()
    names = {path.name for path in DIST.iterdir()} - {"SHA256SUMS"}
    assert {f"{name}: OK" for name in names} == set(checked)
    assert len(names) == 7 and all(VERSION in name for name in names), names


def test_versions_agree(release: Path) -> None:
    commit = IMAGE["Labels"]["org.opencontainers.image.revision"]
    for program in (release / "bin").iterdir():
        assert run(program, "--version").split()[1] == f"{VERSION}+{commit}"
    assert run("dpkg-deb", "--field", *DIST.glob("*.deb"), "Version") == f"{VERSION}\n"

    tag = f"mooncake-distribution:{VERSION}"
    archive = run("tar", "-xOf", *DIST.glob("*-image-*.tar"), "manifest.json")
    assert f"docker.io/library/{tag}" in json.loads(archive)[0]["RepoTags"]
    assert tag in run("helm", "template", DIST / f"mooncake-{VERSION}.tgz")
    chart = yaml.safe_load((REPO / "deploy/helm/mooncake/Chart.yaml").read_text())
    assert chart["version"] == chart["appVersion"] == VERSION
    for path in (
        "deploy/compose/compose.yaml",
        "deploy/Dockerfile",
        "docs/install.md",
    ):
        assert tag in (REPO / path).read_text(), path


def test_the_wheel_carries_the_program(release: Path, tmp_path: Path) -> None:
    run("python3", "-m", "venv", tmp_path)
    run(
        "bash",
        "-ec",
        f'. "$0"; {documented("Wheel")}',
        tmp_path / "bin/activate",
        cwd=WORK,
    )
    version = run(release / "bin/mooncakectl", "--version")
    assert run(tmp_path / "bin/mooncakectl", "--version") == version
    script = "import mooncake_distribution as m; m.push('-absent', selector={})"
    error = run(tmp_path / "bin/python", "-c", script, fails=True)
    assert "MooncakeError" in error and "-absent" in error


def test_sboms_list_what_is_shipped(release: Path) -> None:
    package = components("mooncake-distribution-*.cdx.json")
    names = {component["name"] for component in package}
    assert {"tokio", "aws-lc-sys", "openraft", "rust-std"} <= names
    # For tests, for the build, and for another platform.
    assert not names & {"proptest", "serde_derive", "cc", "windows-sys"}
    assert {
        file["name"]: file["hashes"][0]["content"]
        for component in package
        for file in component.get("components", [])
    } == {
        f"lib/mooncake/{path.name}": hashlib.sha256(path.read_bytes()).hexdigest()
        for path in release.glob("lib/mooncake/*")
    }

    image = components("mooncake-image-*.cdx.json")
    installed = run("dpkg-query", f"--root={WORK}/image", "-Wf", "${Package}\n").split()
    assert "libibverbs1" in installed
    assert {component["name"] for component in image} >= names | set(installed)


def test_a_release_without_git_must_be_given_its_commit(tmp_path: Path) -> None:
    (tmp_path / "deploy").mkdir()
    script = shutil.copy(REPO / "deploy/package.sh", tmp_path / "deploy")
    error = run(script, "--all", fails=True, env={"PATH": os.environ["PATH"]})
    assert "Set MOONCAKE_COMMIT" in error
