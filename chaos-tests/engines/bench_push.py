"""Measures `mooncakectl push`. scripts/bench-push.sh runs it."""

import json
import os
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

import numpy as np
from cluster import BIN
from remote import HOST, Site, sh, until

MODEL, MBIT, ROUNDS = Path(os.environ["MODEL"]), 100, 3
ACCEPTS, WEIGHTS = "--allow-source=push://", "model.safetensors"
S3 = {"AWS_ENDPOINT_URL": f"http://{HOST}:8333", "AWS_ACCESS_KEY_ID": "bench", "AWS_SECRET_ACCESS_KEY": "bench-secret"}
RCLONE = [
    "RCLONE_CONFIG=/dev/null",
    "RCLONE_S3_PROVIDER=SeaweedFS",
    f"RCLONE_S3_ENDPOINT=http://{HOST}:8333",
    "RCLONE_S3_ENV_AUTH=true",
]


def step(source: Path, target: Path, share: float = 0.01) -> Path:
    """A copy in which this share of the BF16 numbers has moved by one unit in the last place."""
    shutil.copytree(source, target)
    start = 8 + int.from_bytes((source / WEIGHTS).open("rb").read(8), "little")
    words, random = np.memmap(target / WEIGHTS, np.int16, "r+", start), np.random.default_rng()
    places = random.integers(len(words), size=int(share * len(words)))
    words[places] += random.choice(np.array([-1, 1], np.int16), len(places))
    words.flush()
    return target


def size(directory: Path) -> int:
    return sum(path.stat().st_size for path in directory.rglob("*") if path.is_file() and not path.is_symlink())


def measure(site: Site, pin: str, model: Path, action: Callable[[], object]) -> tuple[float, int]:
    """Seconds until every node links the model, and the bytes on the uplink with all their headers."""

    def sent() -> int:
        return json.loads(sh(*site.enter, "tc", "-json", "-stats", "qdisc", "show", "dev", "uplink"))[0]["bytes"]

    links = [site.root(node) / f"pins/{pin}/current" for node in range(len(site.nodes))]
    earlier = [link.resolve() for link in links]
    os.sync()
    before, started = sent(), time.monotonic()
    action()
    while any(link.resolve() == old for link, old in zip(links, earlier, strict=True)):
        time.sleep(0.002)
    result = time.monotonic() - started, sent() - before
    for link in links:
        sh("cmp", link / WEIGHTS, model / WEIGHTS)
    return result


def clear(site: Site) -> None:
    for pin in json.loads(site.ctl("pin", "list", "--json"))["pins"]:
        site.ctl("pin", "delete", pin["name"])
    site.delete_models()
    until("empty stores", lambda: not any(site.directory.rglob(WEIGHTS)))


def uplink(directory: Path) -> None:
    with Site(directory, [[ACCEPTS, "--allow-source=s3://"]] * 4, S3) as site:
        sh(
            *site.enter,
            "tc",
            "qdisc",
            "add",
            "dev",
            "uplink",
            "root",
            "tbf",
            "rate",
            f"{MBIT}mbit",
            "burst",
            "128k",
            "latency",
            "50ms",
        )
        flags = f"server -s3 -ip={HOST} -master.telemetry=false -master.peers=none -s3.port.iceberg=0 -volume.minFreeSpace=0 -dir=."
        site.start(
            os.environ["WEED"],
            "s3",
            *flags.split(),
            "-volume.max=32",
            "-s3.localSocket=s3.sock",
            "-filer.localSocket=filer.sock",
        )
        rclone = partial(site.remote, *RCLONE, *(f"{name}={value}" for name, value in S3.items()), os.environ["RCLONE"])
        until("the bucket", lambda: subprocess.run(rclone("mkdir", ":s3:bench"), check=False).returncode == 0)

        def by_bucket(model: Path, verb: str) -> None:
            sh(*rclone("copy", model, f":s3:bench/{model.name}"))
            site.ctl("pin", verb, "bucket", f"s3://bench/{model.name}/", "--model-id=bucket", "--all", "--watch")

        results: dict[str, list[tuple[float, int]]] = {}
        for number in range(ROUNDS):
            first = shutil.copytree(MODEL, site.home / f"first-{number}")
            second = step(first, site.home / f"second-{number}")
            for name, pin, model, action in (
                ("push, first", "chat", first, partial(site.push, first, "--pin=chat", "--all", "--watch")),
                (
                    "push, 1% step",
                    "chat",
                    second,
                    partial(site.push, second, "--pin=chat", f"--base-dir={first}", "--watch"),
                ),
                ("rclone, first", "bucket", first, partial(by_bucket, first, "create")),
                ("rclone, 1% step", "bucket", second, partial(by_bucket, second, "update")),
            ):
                results.setdefault(name, []).append(measure(site, pin, model, action))
                if model == second:
                    clear(site)
            shutil.rmtree(first), shutil.rmtree(second)
        floor = size(MODEL) * 8 / (MBIT * 1e6)
        print(f"{size(MODEL)} bytes take {floor:.1f} s at {MBIT} Mbit/s; medians of {ROUNDS}")
        for name, runs in results.items():
            seconds, sent = map(statistics.median, zip(*runs, strict=True))
            print(f"{name:16} {seconds:5.2f} s = {seconds / floor:.3f} x   {sent:>10} bytes = {sent / size(MODEL):.2%}")


def optimizer(directory: Path) -> None:
    with Site(directory, [[ACCEPTS]]) as site:
        python = site.install_wheel(Path(sys.executable))
        site.push(MODEL, "--pin=chat", "--all")
        for rate in "1e-6", "2e-5":
            lines = sh(
                *site.remote(python, Path(__file__).with_name("train.py"), MODEL, site.home / rate, "chat", rate, "3")
            )
            last = json.loads(lines.splitlines()[-2])
            print(
                f"AdamW's third step at {rate}: {last['sent_bytes']} bytes = {last['sent_bytes'] / last['size_bytes']:.1%}"
            )


def memory_mib(process: subprocess.Popen) -> int:
    status = Path(f"/proc/{process.pid}/status").read_text()
    return int(status.split("RssAnon:")[1].split()[0]) >> 10


def endurance(directory: Path) -> None:
    # The default bounds on history take thousands of pushes to reach.
    history = "--job-retention-count=40 --id-retention-count=40 --snapshot-every=200 --snapshot-keep=50"
    with Site(directory, [[ACCEPTS, "--max-store-size=68MiB", "--evict"]] * 4, master_flags=history) as site:
        (model := site.home / "0").mkdir()
        with (MODEL / WEIGHTS).open("rb") as real:
            real.seek(1 << 20)
            header = json.dumps({"w": {"dtype": "BF16", "shape": [8 << 20], "data_offsets": [0, 16 << 20]}}).encode()
            (model / WEIGHTS).write_bytes(len(header).to_bytes(8, "little") + header + real.read(16 << 20))
        site.push(model, "--pin=chat", "--all", "--watch")
        print("pushes  largest store  master memory  node memory  models  jobs  backup")
        for number in range(1, int(os.environ.get("PUSHES", "200")) + 1):
            base, model = model, step(model, site.home / str(number))
            site.push(model, "--pin=chat", f"--base-dir={base}", "--watch")
            shutil.rmtree(base)
            if number % 40 == 0:
                disk = max(
                    int(
                        subprocess.run(["du", "-sm", site.root(node)], capture_output=True, check=False).stdout.split()[
                            0
                        ]
                    )
                    for node in range(4)
                )
                memory = [max(map(memory_mib, processes)) for processes in (site.masters.values(), site.processes[-4:])]
                models, jobs = (
                    len(json.loads(site.ctl(kind, "list", "--json", *["--limit=1000"] * (kind == "jobs")))[kind])
                    for kind in ("models", "jobs")
                )
                site.ctl("cluster", "snapshot", "save", backup := site.home / f"backup-{number}")
                print(
                    f"{number:6} {disk:10} MiB {memory[0]:10} MiB {memory[1]:8} MiB {models:7} {jobs:5} {backup.stat().st_size:7}"
                )


def memory(directory: Path) -> None:
    with Site(directory, [[ACCEPTS]]) as site:
        (model := site.home / "large").mkdir()
        data, count = (MODEL / WEIGHTS).read_bytes()[-(256 << 20) :], 40
        tensors = {
            str(at): {"dtype": "BF16", "shape": [128 << 20], "data_offsets": [at << 28, (at + 1) << 28]}
            for at in range(count)
        }
        header = json.dumps(tensors).encode()
        with (model / WEIGHTS).open("wb") as file:
            file.writelines([len(header).to_bytes(8, "little"), header, *[data] * count])
        del data
        started = time.monotonic()
        sh(
            *site.remote(
                "time", "--format=%M", f"--output={site.home}/peak", BIN / "mooncakectl", "push", model, "--all"
            )
        )
        print(
            f"10 GiB in {time.monotonic() - started:.0f} s, with a peak RSS of {int((site.home / 'peak').read_text()) >> 10} MiB"
        )


with tempfile.TemporaryDirectory() as scratch:
    {part.__name__: part for part in (uplink, optimizer, endurance, memory)}[sys.argv[1]](Path(scratch))
