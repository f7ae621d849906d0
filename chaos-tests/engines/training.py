"""From a real Trainer on a remote machine to a real SGLang, which answers requests all the while.

Usage: unshare --net training.py PROGRAMS [WORD...], with the directory of SmolLM2-135M in MODEL.
"""

import json
import os
import shutil
import signal
import statistics
import subprocess
import tempfile
import threading
import time
import urllib.error
import urllib.request
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path

from checks import PROGRAMS, check, finish
from cluster import BIN
from remote import Site, sh, until

MODEL, PYTHON = Path(os.environ["MODEL"]), PROGRAMS / "sglang/bin/python"
ENGINE, KEY, PROMPT = "http://127.0.0.1:30000", "admin-key", "The capital of France is"
STORE = ["--max-store-size=1700MB", "--evict"]
# A reload then needs no turn, so it goes on while the cluster has no leader.
UNLIMITED = "--max-reloading=100%"
# SGLang's wheel runs on a CPU if its kernels are never called.
NO_KERNELS = """
def __getattr__(name):
    if name.startswith("__"): raise AttributeError(name)
    def missing(*a, **k): raise NotImplementedError(name)
    return missing
"""
DROP_A_TENSOR = """
import sys, safetensors.torch as st
tensors = st.load_file(sys.argv[1]); del tensors["model.layers.3.mlp.up_proj.weight"]; st.save_file(tensors, sys.argv[2], {"format": "pt"})
"""


def post(route: str, **body: object) -> dict:
    headers = {"Content-Type": "application/json", "Authorization": f"Bearer {KEY}"}
    request = urllib.request.Request(f"{ENGINE}/{route}", json.dumps(body).encode(), headers)
    with urllib.request.urlopen(request, timeout=300) as response:
        return json.load(response)


def ask(tokens: int = 6, adapter: str | None = None) -> dict:
    return post("generate", text=PROMPT, lora_path=adapter, sampling_params={"temperature": 0, "max_new_tokens": tokens})


@contextmanager
def sglang(site: Site, model: str | Path, *more: str) -> Iterator[None]:
    (site.directory / "sgl_kernel.py").write_text(NO_KERNELS)
    variables = {"PATH": f"{PYTHON.parent}:/usr/bin", "HOME": str(site.directory), "PYTHONPATH": str(site.directory)}
    variables |= {"SGLANG_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
    variables |= dict.fromkeys(
        ["SGLANG_USE_CPU_ENGINE", "TORCHDYNAMO_DISABLE", "OMP_NUM_THREADS", "DO_NOT_TRACK", "HF_HUB_OFFLINE"], "1"
    )
    flags = "--device=cpu --attention-backend=torch_native --disable-overlap-schedule --grammar-backend=none"
    flags += f" --max-total-tokens=2048 --context-length=512 --host=127.0.0.1 --port=30000 --admin-api-key={KEY}"
    command = [PYTHON, "-m", "sglang.launch_server", f"--model-path={model}", *flags.split(), *more]
    with (site.directory / "sglang.log").open("a") as log:
        server = subprocess.Popen(command, env=variables, stdout=log, stderr=log, start_new_session=True)

    def answers() -> dict | None:
        assert server.poll() is None, "SGLang has ended"
        with suppress(OSError):
            return ask()

    try:
        until("SGLang", answers)
        yield
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()


@contextmanager
def requests() -> Iterator[list[str]]:
    """Fails if a request does. The list gets the version that answered each."""
    done, versions = threading.Event(), []

    def repeat() -> None:
        while not done.wait(0.5):
            versions.append(ask(1)["meta_info"]["weight_version"])

    with ThreadPoolExecutor() as pool:
        repeating = pool.submit(repeat)
        try:
            yield versions
        finally:
            done.set()
        repeating.result()


def shows(site: Site, status: str, revision: str) -> str:
    """Waits until the cluster reports the engine so, and returns the reason."""

    def found() -> list[dict]:
        groups = json.loads(site.ctl("pin", "get", "chat", "--json", check=False) or "{}").get("engines", [])
        return [
            group
            for group in groups
            if group["status"] == status and (group["model_ref"] or {}).get("revision") == revision
        ]

    return until(f"the engine is {status} with {revision}", found)[0]["detail"]


def trainer_command(site: Site, python: Path, script: str, *arguments: str) -> list[str | Path]:
    return site.remote("OMP_NUM_THREADS=1", python, Path(__file__).with_name(script), MODEL, site.home / "out", *arguments)


def follow(site: Site, *flags: str) -> None:
    site.variables["SGLANG_ADMIN_API_KEY"] = KEY
    common = ["--node-url=https://127.0.0.1:9301", "--min-healthy=0s"]
    site.start("mooncakectl", "follow", "follow", "chat", f"--sglang={ENGINE}", *common, *flags, *site.options)


def train(site: Site, python: Path) -> tuple[list[str], str]:
    """Returns the revisions and the trainer's answer. Kills the leader on the way."""
    command = trainer_command(site, python, "train.py", "chat", "2e-4", "10")
    lines = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as trainer:
        for line in trainer.stdout:
            lines.append(json.loads(line))
            if len(lines) == 4:
                site.masters[json.loads(site.ctl("cluster", "status", "--json"))["leader_id"]].kill()
    assert trainer.returncode == 0 and [line["copies"] for line in lines[:-1]] == [2] * 10, lines
    assert all(line["sent_bytes"] < 0.6 * line["size_bytes"] for line in lines[1:-1]), lines
    assert not list((site.home / "out").glob("?mooncake*"))
    return [line["revision"] for line in lines[:-1]], lines[-1]["answer"]


def refuses_bad_checkpoints(site: Site, loaded: str) -> None:
    weights = shutil.copytree(MODEL, site.home / "bad") / "model.safetensors"
    sh(PYTHON, "-c", DROP_A_TENSOR, MODEL / weights.name, weights)
    site.push(weights.parent, "--pin=chat", "--watch")
    assert "up_proj" in shows(site, "needs_restart", loaded)
    os.truncate(weights, 10 << 20)
    refused = subprocess.run(
        site.remote(BIN / "mooncakectl", "push", weights.parent, "--pin=chat"), capture_output=True, check=False
    )
    assert refused.returncode == 2 and b"incomplete" in refused.stderr, refused
    site.push(weights.parent, "--pin=chat", "--watch", "--allow-incomplete")
    assert "incomplete" in shows(site, "failed", loaded)


def from_the_trainer_to_sglang() -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        Site(Path(directory), [["--allow-source=push://", *STORE], STORE]) as site,
    ):
        python = site.install_wheel(PYTHON)
        first = site.push(MODEL, "--pin=chat", "--all", "--keep=4", UNLIMITED, "--watch")["model_ref"]["revision"]
        path = sh(
            python, "-c", f"import mooncake_distribution as m; print(m.wait('chat', root='{site.root(1)}', timeout=60))"
        ).strip()
        assert sh(python.with_name("mooncakectl"), "wait", "chat", f"--root={site.root(1)}").strip() == path
        follow(site)
        with sglang(site, path), requests() as versions:
            original = ask()["text"]
            shows(site, "loaded", first)
            revisions, answer = train(site, python)
            shows(site, "loaded", revisions[-1])
            assert ask()["text"] == answer != original, (ask(), answer, original)
            printed = (site.directory / "follow.log").read_text()
            assert all(revision in printed for revision in revisions), printed

            refuses_bad_checkpoints(site, revisions[-1])
            assert ask()["text"] == answer
            site.push(MODEL, "--pin=chat", "--watch")
            shows(site, "loaded", first)
            assert ask()["text"] == original
            site.ctl("pin", "rollback", "chat", f"--to-revision={revisions[-1]}", "--watch")
            shows(site, "loaded", revisions[-1])
            assert ask()["text"] == answer
        assert {version.split("@")[-1] for version in versions} <= {"default", first, *revisions}, versions
        print(f"{len(versions)} requests, none failed; {original!r} became {answer!r}")
        # It restarts with the directory that it was first given.
        with sglang(site, path):
            until("the pin's version", lambda: ask()["text"] == answer)


def responses_status() -> int:
    try:
        post("v1/responses", model="chat", input=PROMPT, max_output_tokens=1)
    except urllib.error.HTTPError as error:
        return error.code
    return 200


def report_overhead(site: Site) -> None:
    """Compares a rollback that waits for the engine with the engine's own reload of the same two directories."""
    waits, loads = [], []
    for _ in range(7):
        start = time.monotonic()
        site.ctl("pin", "rollback", "chat", "--until-loaded")
        waits.append(time.monotonic() - start)
        start = time.monotonic()
        post("update_weights_from_disk", model_path=str((site.root(1) / "pins/chat/current").resolve()))
        loads.append(time.monotonic() - start)
    print(f"--until-loaded takes {statistics.median(waits):.2f} s, of which the load is {statistics.median(loads):.2f} s")


def each_step_answers() -> None:
    with (
        tempfile.TemporaryDirectory() as directory,
        Site(Path(directory), [["--allow-source=push://", *STORE], STORE]) as site,
    ):
        python = site.install_wheel(PYTHON)
        site.push(MODEL, "--pin=chat", "--all", UNLIMITED, "--watch")
        follow(site)
        path = site.ctl("wait", "chat", f"--root={site.root(1)}").strip()
        with sglang(site, path, "--served-model-name=chat"):
            assert responses_status() != 404
            command, answers = trainer_command(site, python, "loop.py", "chat"), []
            with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as loop:
                for word in loop.stdout:
                    answers.append((word.rstrip(), ask(1)["text"]))
                    print(file=loop.stdin, flush=True)
            assert len(set(answers)) == 10 and all(word == answer for word, answer in answers), answers
            assert responses_status() == 404 and "served name" in site.ctl("pin", "get", "chat")
            report_overhead(site)


def adapters_under_load() -> None:
    done, outcomes = threading.Event(), Counter()

    def user() -> None:
        while not done.wait(0.05):
            try:
                outcomes[ask(2, "style")["meta_info"]["finish_reason"]["type"]] += 1
            except urllib.error.HTTPError as error:
                outcomes[f"HTTP {error.code}"] += 1

    lora = "--enable-lora --lora-backend=torch_native --max-lora-rank=8 --lora-target-modules o_proj down_proj"
    with (
        tempfile.TemporaryDirectory() as directory,
        Site(Path(directory), [["--allow-source=push://"], []]) as site,
        sglang(site, MODEL, *lora.split()),
        ThreadPoolExecutor() as pool,
    ):
        follow(site, "--lora=style")
        command = trainer_command(site, site.install_wheel(PYTHON), "train.py", "chat", "5e-3", "10", "lora")
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as trainer:
            lines = [json.loads(trainer.stdout.readline())]
            users = [pool.submit(user) for _ in range(2)]
            try:
                lines += map(json.loads, trainer.stdout)
            finally:
                done.set()
        assert [user.result() for user in users] == [None] * 2 and trainer.returncode == 0
        assert len({line["revision"] for line in lines[:-1]}) == 10, lines
        assert ask(adapter="style")["text"] == lines[-1]["answer"] != ask()["text"], lines[-1]
        assert outcomes["length"] > 10, outcomes
        print(f"requests while ten adapters were loaded, by how they ended: {dict(outcomes)}")


check("training: from the trainer to SGLang", from_the_trainer_to_sglang)
check("training: each step of a loop answers", each_step_answers)
check("training: adapters under load", adapters_under_load)
finish()
