"""Runs the serving guide's commands for sharing compiled kernels, with a real `torch.compile` cache."""

import json
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from checks import PROGRAMS, check
from cluster import BIN, Cluster

HERE = Path(__file__).resolve().parent


def recipe() -> list[str]:
    guide = (HERE / "../../docs/serving.md").read_text()
    section = guide.split("\n## Share compiled kernels\n")[1].split("\n## ")[0]
    return re.findall(r"(?ms)^```sh\n(.*?)^```$", section)


@contextmanager
def engine_home() -> Iterator[Path]:
    """Is deleted afterwards, so that the next engine can get the kernels only from its node."""
    with tempfile.TemporaryDirectory() as home:
        shutil.copy(HERE / "compiled.py", Path(home, "engine.py"))
        yield Path(home)


def run(script: str, cluster: Cluster, node: str, home: Path) -> str:
    variables = {
        "PATH": f"{BIN}:{PROGRAMS}/current/bin:{os.environ['PATH']}",
        "HOME": str(home),
        "TMPDIR": str(home),
        "MOONCAKE_ENDPOINTS": f"{cluster.scheme}://{cluster.api}",
        "MOONCAKE_ROOT": str(cluster.directory / node),
    }
    done = subprocess.run(["sh", "-ec", script], cwd=home, env=variables, capture_output=True, text=True, timeout=600, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def assert_lookups(output: str, hits: int, misses: int) -> None:
    counters = json.loads(output)
    assert (counters.get("fxgraph_cache_hit", 0), counters.get("fxgraph_cache_miss", 0)) == (hits, misses), counters


def another_node_hits_the_cache() -> None:
    start, push = recipe()
    with tempfile.TemporaryDirectory() as directory, Cluster(Path(directory), secure=False) as cluster:
        cluster.wait_until_ready()
        with engine_home() as home:
            assert_lookups(run(start, cluster, "warm", home), hits=0, misses=1)
            run(push, cluster, "warm", home)
        with engine_home() as home:
            assert_lookups(run(start, cluster, "cold", home), hits=1, misses=0)
            # Root would not notice a read-only copy.
            assert all(path.stat().st_mode & 0o200 for path in (home / "kernels").rglob("*"))
            # Any engine can supply the pin's next version.
            run(push, cluster, "cold", home)


def run_all() -> None:
    check("kernels: an engine starts without the pin, and another node hits its cache", another_node_hits_the_cache)
