"""`follow` beside a real vLLM on a CPU, whose answers must be those of transformers. Alone: scripts/test-engines.sh BIN_DIR vllm"""

import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import threading
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from http.client import HTTPResponse
from itertools import takewhile
from pathlib import Path

import torch
from checks import PROGRAMS, check, finish
from cluster import Cluster, address
from remote import until
from sources import Hub
from vllm_models import NEW_TOKENS, PROMPTS, Models, continuation

PREFIX = PROGRAMS / "vllm"
FLAGS = "--served-model-name=chat --enforce-eager --dtype=float32 --max-num-seqs=16 --kv-cache-memory-bytes=100M"
SWITCHES = "VLLM_SERVER_DEV_MODE VLLM_ALLOW_RUNTIME_LORA_UPDATING VLLM_NO_USAGE_STATS DO_NOT_TRACK HF_HUB_DISABLE_TELEMETRY"
SWITCHES += " HF_HUB_OFFLINE OMP_NUM_THREADS TORCHDYNAMO_DISABLE"
WEIGHTS = "model.safetensors"
# Tokens that take several times as long as an update needs to reach the engine.
LONG_ANSWER = 1500


class Scene(ExitStack):
    """A cluster, a mock hub, and one vLLM on the node that pulls. Only that node has the pins."""

    def __init__(self, models: Models, is_older: bool) -> None:
        super().__init__()
        self.models, self.is_older, self.address = models, is_older, address()

    def start_cluster(self) -> None:
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory()))
        hub = self.enter_context(Hub(self.directory / "hub"))
        self.callback(hub.shutdown)
        self.cluster = self.enter_context(Cluster(self.directory, False, {"HF_ENDPOINT": hub.url}))
        self.cluster.wait_until_ready()
        self.node = f"--node-url=http://{self.cluster.node_addresses['cold']}"

    def plugin(self) -> Path:
        """Installs the plugin in a directory of its own, where this one's modules cannot shadow those of vLLM."""
        (info := self.directory / "plugin/vllm_plain_cpu-0.dist-info").mkdir(parents=True)
        (info / "METADATA").write_text("Metadata-Version: 2.1\nName: vllm_plain_cpu\nVersion: 0\n")
        (info / "entry_points.txt").write_text("[vllm.platform_plugins]\nplain_cpu = vllm_plain_cpu:select\n")
        shutil.copy(Path(__file__).with_name("vllm_plain_cpu.py"), info.parent)
        return info.parent

    def serve(self, model: str | Path, *flags: str, **more: str) -> None:
        paths = [self.plugin()]
        if self.is_older:
            paths, flags = [PREFIX / "older", *paths], (*flags, '-cc.custom_ops=["none"]')
        variables = dict.fromkeys(SWITCHES.split(), "1") | {
            "PATH": f"{PREFIX}/bin:/usr/bin",
            "PYTHONPATH": ":".join(map(str, paths)),
        }
        variables |= dict.fromkeys(["HOME", "TMPDIR"], str(self.directory))
        variables |= {"VLLM_HOST_IP": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo", "VLLM_CPU_OMP_THREADS_BIND": "nobind"}
        # It remembers there what kind of model an architecture is, which otherwise takes another process at each start.
        variables |= {"VLLM_CACHE_ROOT": str(PREFIX / ("older" if self.is_older else "") / "cache")}
        host, port = self.address.split(":")
        command = [PREFIX / "bin/vllm", "serve", model, f"--host={host}", f"--port={port}", *FLAGS.split(), *flags]
        with (self.directory / "vllm.log").open("w") as log:
            server = subprocess.Popen(command, env=variables | more, stdout=log, stderr=log, start_new_session=True)

        @self.callback
        def stop() -> None:
            with suppress(ProcessLookupError):
                os.killpg(server.pid, signal.SIGKILL)
            server.wait()

        def release() -> str | None:
            assert server.poll() is None, "vLLM has ended"
            with suppress(OSError):
                return json.load(self.open("version"))["version"]

        assert (until("vLLM", release) == "0.30.0") == self.is_older

    def open(self, route: str, **body: object) -> HTTPResponse:
        data = json.dumps(body).encode() if body else None
        request = urllib.request.Request(f"http://{self.address}/{route}", data, {"Content-Type": "application/json"})
        return urllib.request.urlopen(request, timeout=300)

    def post(self, route: str) -> None:
        urllib.request.urlopen(f"http://{self.address}/{route}", b"", timeout=300).close()

    def answers(self, name: str = "chat") -> list[list[int]]:
        body = {"model": name, "max_tokens": NEW_TOKENS, "temperature": 0, "return_token_ids": True}
        return [json.load(self.open("v1/completions", prompt=ids, **body))["choices"][0]["token_ids"] for ids in PROMPTS]

    def has(self, weights: str, name: str = "chat") -> None:
        answers = self.answers(name)
        found = [known for known, theirs in self.models.answers.items() if theirs == answers]
        assert found == [weights], f"{name} answers as {found or 'no version'}, not as {weights}"

    @contextmanager
    def running(self, name: str) -> Iterator[list[int]]:
        """A request that has begun, and that goes on for longer than a reload. The list gets its tokens as they arrive."""
        tokens, done = [], threading.Event()
        body = {"max_tokens": 8000, "temperature": 0, "ignore_eos": True, "stream": True, "return_token_ids": True}

        def read() -> None:
            with self.open("v1/completions", model=name, prompt=PROMPTS[0], **body) as stream:
                for line in takewhile(lambda _: not done.is_set(), stream):
                    if line.startswith(b"data: {"):
                        tokens.extend(json.loads(line.removeprefix(b"data: "))["choices"][0]["token_ids"])

        with ThreadPoolExecutor() as pool:
            reading = pool.submit(read)
            try:
                until("the first token", lambda: tokens or reading.done())
                yield tokens
            finally:
                done.set()
            reading.result()

    def answer_during(self, change: Callable[[], None], name: str, length: int) -> tuple[list[int], str | None]:
        """Makes the change while an answer is being written. Returns its tokens and its finish reason."""
        body = {"max_tokens": length, "temperature": 0, "ignore_eos": True, "stream": True, "return_token_ids": True}
        with self.open("v1/completions", model=name, prompt=PROMPTS[0], **body) as stream, ThreadPoolExecutor() as pool:
            events = (json.loads(line.removeprefix(b"data: ")) for line in stream if line.startswith(b"data: {"))
            choices = next(events)["choices"]
            changing = pool.submit(change)
            choices += [choice for event in events for choice in event.get("choices", [])]
            changing.result()
        return [token for choice in choices for token in choice["token_ids"]], choices[-1]["finish_reason"]

    def pauses(self) -> list[str]:
        """The modes of the pauses that have ended."""
        return re.findall(r"POST /pause\?mode=(\w+)", (self.directory / "vllm.log").read_text())

    def pin(self, model: str, name: str = "chat") -> str:
        """Returns the directory that an engine starts with."""
        source = shutil.copytree(self.models.root / model, self.directory / model)
        self.cluster.ctl("pin", "create", name, source, f"--model-id={name}", "--to=cold:1", "--keep=10", "--watch")
        return self.cluster.ctl("wait", name, self.node).strip()

    def follow(self, name: str, *flags: str, status: str = "loaded") -> str:
        """Waits for the status, and returns its reason."""
        common = [f"--vllm=http://{self.address}", self.node, "--min-healthy=0s"]
        self.cluster.start("mooncakectl", f"follow-{name}", "follow", name, *common, *flags)
        return until(f"{name} is {status}", lambda: [it for it in self.engines(name) if it["status"] == status])[0]["detail"]

    def engines(self, name: str) -> list[dict]:
        return json.loads(self.cluster.ctl("pin", "get", name, "--json", check=False)).get("engines", [])

    def update(self, model: str, name: str = "chat", fails_with: str | None = None) -> None:
        source = shutil.copytree(self.models.root / model, self.directory / model, dirs_exist_ok=True)
        done = self.cluster.attempt("pin", "update", name, source, f"--model-id={name}", "--until-loaded", "--max-wait=5m")
        assert done.returncode == (1 if fails_with else 0) and (fails_with or "") in done.stderr, done.stderr

    def roll_back(self, name: str = "chat") -> None:
        self.cluster.ctl("pin", "rollback", name, "--until-loaded", "--max-wait=5m")


def transpose(header: dict) -> None:
    """vLLM fails at this tensor, after it has written earlier ones."""
    header["model.layers.1.mlp.down_proj.weight"]["shape"].reverse()


def misstate_type(header: dict) -> None:
    """`follow` accepts this header, and vLLM does not."""
    header["model.norm.weight"]["dtype"] = "BF16"


def weights(scene: Scene) -> None:
    scene.serve(scene.pin("v1"))
    scene.follow("chat", "--ignore=tensors", "--drain=off")
    scene.has("v1")
    scene.update("v2")
    scene.has("v2")
    scene.roll_back()
    scene.has("v1")
    for n, change in enumerate((transpose, misstate_type, transpose)):
        scene.update(scene.models.variant(f"v{2 + n // 2}", f"bad{n}", WEIGHTS, change), fails_with="The engine is back on")
        scene.has("v1")
    sampling = scene.models.variant(
        "v2", "sampling", "generation_config.json", lambda config: config.update(do_sample=True, top_k=1)
    )
    scene.update(sampling, fails_with="top_k in generation_config.json")
    scene.has("v1")
    with scene.running("chat") as tokens:
        scene.update("v3")
        reloaded_at = len(tokens)
        until("the request to continue", lambda: len(tokens) > reloaded_at + 4 * NEW_TOKENS)
    assert tokens[:NEW_TOKENS] == scene.models.answers["v1"][0]
    assert tokens[-NEW_TOKENS:] == continuation(scene.models.load("v3"), PROMPTS[0] + tokens[:-NEW_TOKENS])
    scene.has("v3")


def whole_answers(scene: Scene) -> None:
    scene.serve(scene.pin("v1"), "--enable-lora", "--max-cpu-loras=4")
    scene.pin("a1", "style")
    scene.follow("chat", "--drain=5m")
    scene.follow("style", "--lora=style", "--drain=0s")

    expected, _ = scene.answer_during(lambda: None, "chat", LONG_ANSWER)
    assert expected[:NEW_TOKENS] == scene.models.answers["v1"][0]
    assert scene.answer_during(partial(scene.update, "v2"), "chat", LONG_ANSWER) == (expected, "length")
    assert scene.pauses() == ["wait", "abort", "keep"]
    scene.has("v2")

    expected, _ = scene.answer_during(lambda: None, "style", LONG_ANSWER)
    tokens, reason = scene.answer_during(partial(scene.update, "a2", "style"), "style", LONG_ANSWER)
    assert (tokens, reason) == (expected[: len(tokens)], "abort")
    scene.has("v2+a2", "style")

    # What `follow` relies on: after a drain, the last pause makes new requests wait.
    for mode in ("wait", "abort", "keep"):
        scene.post(f"pause?mode={mode}")
    with ThreadPoolExecutor() as pool:
        queued = pool.submit(scene.has, "v2")
        assert not wait([queued], timeout=2).done
        scene.post("resume")
        queued.result()


def refusal(scene: Scene) -> None:
    scene.serve(scene.pin("v1"), "--load-format=dummy")
    before = scene.answers()
    scene.follow("chat")
    scene.update("v2", fails_with="another --load-format")
    assert scene.answers() == before


def one_adapter(scene: Scene) -> None:
    scene.serve(scene.pin("v1"), "--enable-lora")
    scene.pin("a1", "style")
    scene.follow("style", "--lora=style")
    scene.has("v1+a1", "style")
    scene.update("a2", "style")
    scene.has("v1+a2", "style")
    scene.roll_back("style")
    scene.has("v1+a1", "style")
    assert "unload_lora_adapter HTTP" not in (scene.directory / "vllm.log").read_text()
    # vLLM holds one adapter by default.
    scene.pin("a3", "other")
    scene.follow("other", "--lora=other")


def adapters(scene: Scene) -> None:
    one_adapter(scene)
    with ThreadPoolExecutor() as pool, scene.running("other"):
        queued = pool.submit(scene.answers, "style")
        until("a queued request", lambda: re.search(rb"vllm:num_requests_waiting\{.*\} 1\.0", scene.open("metrics").read()))
        scene.update("a2", "style")
        assert not queued.done(), "the request has left the queue before the replacement"
    queued.result()
    scene.has("v1+a2", "style")
    assert "404" in scene.engines("style")[0]["detail"]
    large = scene.models.variant("a1", "large", "adapter_config.json", lambda config: config.update(r=64))
    scene.update(large, "style", fails_with="The engine is back on")
    scene.has("v1+a2", "style")
    scene.follow("chat")
    scene.update("v2")
    scene.has("v2+a2", "style")
    scene.has("v2+a3", "other")


def older_adapters(scene: Scene) -> None:
    one_adapter(scene)
    scene.update("a2", "style", fails_with="--max-cpu-loras")
    scene.has("v1+a1", "style")


def embeddings(scene: Scene) -> None:
    vectors = {name: scene.models.embedding(name, *seeds) for name, seeds in {"e1": (1, 1), "e2": (2, 1), "e3": (3, 3)}.items()}

    def has(name: str) -> None:
        vector = json.load(scene.open("v1/embeddings", model="chat", input=PROMPTS[0]))["data"][0]["embedding"]
        torch.testing.assert_close(torch.tensor(vector), vectors[name], atol=1e-4, rtol=0)

    scene.serve(scene.pin("e1"))
    scene.follow("chat")
    has("e1")
    scene.update("e2")
    has("e2")
    scene.update("e3", fails_with="2_Dense/model.safetensors has changed")
    has("e2")


def by_name(scene: Scene) -> None:
    shutil.copytree(scene.models.root / "v1", scene.directory / "hub/org/chat")
    scene.serve("org/chat", **scene.cluster.environment("cold"), HF_HUB_OFFLINE="0")
    scene.has("v1")
    assert len(json.loads(scene.cluster.ctl("models", "list", "--json"))["models"]) > 1, "the model was pulled in one piece"
    scene.pin(scene.models.variant("v2", "bad", WEIGHTS, misstate_type))
    assert "The engine is back on org/chat" in scene.follow("chat", status="failed")
    scene.has("v1")
    scene.update("v2")
    scene.has("v2")


def run(test: Callable[[Scene], None], models: Models, is_older: bool) -> None:
    with Scene(models, is_older) as scene:
        scene.start_cluster()
        test(scene)


with tempfile.TemporaryDirectory() as directory:
    saved = Models(Path(directory))
    for title, body, is_older_release in (
        ("weights, a rollback and failed loads", weights, False),
        ("an answer comes from one version", whole_answers, False),
        ("adapters and a queued request", adapters, False),
        ("an embedding model", embeddings, False),
        ("a model by its hub name", by_name, False),
        ("a loader that cannot reload", refusal, False),
        ("adapters in 0.30", older_adapters, True),
        ("a loader that cannot reload in 0.30", refusal, True),
    ):
        check(f"vllm: {title}", partial(run, body, saved, is_older_release))
finish()
