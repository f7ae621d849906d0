#!/usr/bin/env python3
"""Checks the manual's links and generated pages, and runs the pages that need only a local cluster.

Usage: scripts/test-manual.py BIN_DIR [PAGE...]
It uses the default ports, and models from Hugging Face.
"""

import os
import re
import sys
import tempfile
from pathlib import Path

sys.dont_write_bytecode = True
sys.path.append(str(Path(__file__).resolve().parents[1] / "deploy/tests"))

import reference
from manual import REPO, Example, Reader, examples

# These start their own cluster.
START = ["README.md", "docs/tutorial.md", "docs/failover.md"]
GUIDES = [
    "api",
    "migrating",
    "serving",
    "rollouts",
    "training",
    "signatures",
    "troubleshooting",
]
REFERENCE = [
    "access",
    "api",
    "configuration",
    "files",
    "hub-endpoint",
    "pins",
    "reloads",
    "sources",
    "storage",
]
LOCAL = [
    *START,
    *(f"docs/{name}.md" for name in GUIDES),
    *(f"docs/reference/{name}.md" for name in REFERENCE),
]
# `./test.sh deploy docker kubernetes` runs these, and the examples that `is_local` leaves out.
DEPLOYED = [
    "install",
    "deploy",
    "kubernetes",
    "private-models",
    "nodes",
    "teams",
    "tls",
    "operations",
    "recovery",
    "upgrades",
    "failover",
    "monitoring",
    "rdma",
]
# jq 1.6 ignores NO_COLOR.
PLAIN_JQ = 'jq() { command jq --monochrome-output "$@"; }\n'


def prose(page: Path) -> str:
    return re.sub(r"(?ms)^ *```.*?^ *```$", "", page.read_text())


def anchors(page: Path) -> set[str]:
    headings = re.findall(r"(?m)^#+ (.*)", prose(page))
    return {re.sub(r"[^\w -]", "", text.lower()).replace(" ", "-") for text in headings}


def check_links() -> None:
    broken = []
    for page in *REPO.glob("*.md"), *REPO.glob("docs/**/*.md"):
        for path, anchor in re.findall(r"\]\((?!http)([^#)]*)#?([^)]*)\)", prose(page)):
            target = page.parent / path if path else page
            if not target.exists() or (anchor and anchor not in anchors(target)):
                broken.append(f"{page.relative_to(REPO)}: {path}#{anchor}")
    # Configuration files, alerts, errors and comments name pages too.
    for pattern in "deploy/**/*", "scripts/*", "*/src/**/*.rs":
        for file in filter(Path.is_file, REPO.glob(pattern)):
            for path in re.findall(
                r"docs/[\w/-]+\.md", file.read_text(errors="ignore")
            ):
                if not (REPO / path).exists():
                    broken.append(f"{file.relative_to(REPO)}: {path}")
    assert not broken, "broken links:\n" + "\n".join(broken)


def check_that_every_guide_is_run() -> None:
    for page in REPO.glob("docs/*.md"):
        name = f"docs/{page.name}"
        is_run = name in LOCAL or page.stem in DEPLOYED
        assert is_run or not list(examples(name)), f"no test runs {name}"


def is_local(example: Example) -> bool:
    """Whether an example of a local page runs without a deployed cluster or root."""
    if example.page == "docs/failover.md":
        return example.heading == "Watch a failover"
    return example.heading != "Install"


def run_page(page: str) -> None:
    with tempfile.TemporaryDirectory() as directory:
        os.chdir(directory)
        reader = Reader(
            lambda _, script: ["bash", "-eo", "pipefail", "-c", PLAIN_JQ + script],
            {directory: "/home/me"},
        )
        try:
            if page not in START:
                dev = "mooncakectl dev --allow-source . # keeps running"
                reader.run(
                    Example(page, "", "", dev, "Endpoint: http://127.0.0.1:9003")
                )
            for example in filter(is_local, examples(page)):
                reader.run(example)
        finally:
            reader.close()


def main() -> None:
    if len(sys.argv) < 2 or sys.argv[1].startswith("-"):
        sys.exit(__doc__)
    programs, pages = Path(sys.argv[1]).resolve(), sys.argv[2:]
    os.environ["PATH"] = f"{programs}:{os.environ['PATH']}"
    for name in [*os.environ]:
        if name.startswith("MOONCAKE_") and name != "MOONCAKE_WRITE_GOLDEN":
            del os.environ[name]
    if not pages:
        for path, text in reference.pages(programs).items():
            remedy = f"{path} is out of date: run scripts/reference.py {programs}"
            assert path.read_text() == text, remedy
        check_links()
        check_that_every_guide_is_run()
    for page in pages or LOCAL:
        run_page(page)


main()
