"""Lets the models' own libraries judge what a node staged. Alone: scripts/test-engines.sh BIN_DIR loaders [WORD...]"""

import json
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import cached_property, partial
from pathlib import Path
from unittest.mock import patch

import huggingface_hub as hub
import models
import onnx
import torch
from checks import PROGRAMS, check
from cluster import Cluster
from numpy.testing import assert_array_equal
from sources import Hub, files_of, s3_server, send

LOADERS = models.REAL | models.TINY


class Sources(ExitStack):
    """Servers and clusters, each started when a check first needs it."""

    @cached_property
    def directory(self) -> Path:
        return Path(self.enter_context(tempfile.TemporaryDirectory()))

    @cached_property
    def s3(self) -> str:
        return self.enter_context(s3_server(self.directory / "s3"))

    @cached_property
    def public(self) -> Cluster:
        """Reads the real hub."""
        return self.start("public", {})

    @cached_property
    def local(self) -> Cluster:
        """Reads the bucket, and a hub that serves the cluster's directory."""
        mock = self.enter_context(Hub(self.directory / "local"))
        self.callback(mock.shutdown)
        return self.start("local", {"HF_ENDPOINT": mock.url, "AWS_ENDPOINT_URL": self.s3, "AWS_SKIP_SIGNATURE": "true"})

    def start(self, name: str, variables: dict[str, str]) -> Cluster:
        (self.directory / name).mkdir()
        cluster = self.enter_context(Cluster(self.directory / name, False, variables))
        cluster.wait_until_ready()
        return cluster

    def saved(self, repo: str) -> Path:
        directory = self.local.directory / repo
        if not directory.exists():
            models.SAVE[repo](directory)
        return directory

    def staged(self, repo: str) -> Path:
        if repo in models.SAVE:
            self.saved(repo)
        return pin(self.local if repo in models.SAVE else self.public, repo.replace("/", "-").lower(), f"hf://{repo}")


def wait(cluster: Cluster, node: str, name: str) -> Path:
    return Path(cluster.ctl("wait", name, f"--root={cluster.directory / node}", "--max-wait=30s").strip())


def pin(cluster: Cluster, name: str, source: str) -> Path:
    if not (cluster.directory / "warm/pins" / name).exists():
        cluster.ctl("pin", "create", name, source, "--weights=auto", "--to=warm:1", "--watch")
    return wait(cluster, "warm", name)


def offline(repo: str, directory: Path) -> object:
    with tempfile.TemporaryDirectory() as empty, patch.multiple(hub.constants, HF_HUB_OFFLINE=True, HF_HUB_CACHE=empty):
        return LOADERS[repo](str(directory))


def same_output(sources: Sources, repo: str) -> None:
    """Given a real model's name, the library makes its own choice from the whole repository."""
    staged, is_real = sources.staged(repo), repo in models.REAL
    whole = hub.list_repo_files(repo) if is_real else files_of(sources.saved(repo))
    dropped = set(whole) - set(files_of(staged))
    print(f"{repo}: {len(dropped)} of {len(whole)} files dropped")
    assert dropped or is_real
    assert_array_equal(offline(repo, staged), LOADERS[repo](repo if is_real else str(sources.saved(repo))))


@contextmanager
def damaged(path: Path, url: str, damage: str) -> Iterator[None]:
    """Damages a file and its copy in the bucket."""
    content = path.read_bytes()
    if damage == "removed":
        path.unlink()
        send("DELETE", url)
    else:
        os.truncate(path, len(content) // 2)
        send("PUT", url, path.read_bytes())
    yield
    path.write_bytes(content)
    send("PUT", url, content)


def damage_stops_a_pin(sources: Sources, repo: str) -> None:
    """The sources have only the weights that the loader reads, so no other format or variant can take a damaged one's place."""
    cluster, name = sources.local, f"copy-{repo.replace('/', '-').lower()}"
    copy, bucket = cluster.directory / "copies" / name, f"{sources.s3}/models/{name}"
    shutil.copytree(sources.staged(repo), copy, ignore=shutil.ignore_patterns("model_*.onnx", "*.fp16.*"))
    for file in files_of(copy):
        (copy / file).chmod(0o644)
        send("PUT", f"{bucket}/{file}", (copy / file).read_bytes())
    locations = (str(copy), f"s3://models/{name}/", f"hf://copies/{name}")
    intact = cluster.directory / "intact.json"
    intact.write_text(json.dumps({"pins": [{"name": f"p{n}", "source": at, "all": True} for n, at in enumerate(locations)]}))
    cluster.ctl("apply", "-f", intact, "--dry-run")
    current, faults = pin(cluster, name, str(copy)), []
    weights = [file for file in files_of(copy) if file.endswith((".safetensors", ".bin", ".onnx"))]
    assert weights
    for file, damage in ((file, damage) for file in weights for damage in ("truncated", "removed")):
        expected = [file]
        if damage == "removed" and "-of-" not in file:
            # Only an index knows the name of a file that is gone.
            expected += [f"the weights in {Path(file).parent}/"] if weights[1:] else ["the weights in ./", "no weight file"]
        with damaged(copy / file, f"{bucket}/{file}", damage):
            for location in locations:
                for command in (("update", name), ("create", f"{name}-new", "--to=warm:1")):
                    done = cluster.attempt("pin", *command, location, "--weights=auto")
                    if done.returncode != 2 or not any(words in done.stderr for words in expected):
                        faults.append(f"{file} {damage}, pin {command[0]} {location}: code {done.returncode}, {done.stderr}")
                cluster.attempt("pin", "delete", f"{name}-new")
    assert not faults, "\n".join(faults)
    assert (cluster.directory / "warm/pins" / name / "current").resolve() == current.resolve()
    print(f"{repo}: damaged {', '.join(weights)}")
    shutil.rmtree(copy)


def variant_is_no_substitute(sources: Sources, repo: str, file: str) -> None:
    """A loader takes a variant only if told to, so this update would break an engine that uses the pin."""
    cluster, name = sources.local, f"variant-{Path(repo).name.lower()}"
    copy = shutil.copytree(sources.staged(repo), cluster.directory / "copies" / name)
    pin(cluster, name, str(copy))
    (copy / file).unlink()
    done = cluster.attempt("pin", "update", name, copy, "--weights=auto")
    assert done.returncode == 2 and str(Path(file).parent) in done.stderr, f"without {file}: code {done.returncode}, {done.stderr}"


def client(sources: Sources, node: str, cache: Path, python: str | Path, code: str) -> None:
    variables = sources.local.environment(node) | {"HF_HUB_CACHE": str(cache), "HOME": str(sources.directory)}
    done = subprocess.run([python, "-c", code], env=variables, capture_output=True, text=True, timeout=300, check=False)
    assert done.returncode == 0, done.stderr


def pulled_pipeline(sources: Sources) -> None:
    """Under a name of its own, so that no peer has it as one version."""
    whole = shutil.copytree(sources.saved("tiny/diffusers"), sources.local.directory / "tiny/pulled")
    client(sources, "cold", sources.directory / "cache", sys.executable, "import diffusers; diffusers.DiffusionPipeline.download('tiny/pulled')")
    directory = wait(sources.local, "cold", "tiny/pulled")
    assert set(files_of(directory)) < set(files_of(whole))
    assert_array_equal(offline("tiny/diffusers", directory), models.draw(str(whole)))


def external_data_from_wait(sources: Sources) -> None:
    """`onnx` refuses external data that is a symbolic link or has several hard links."""
    model = sources.staged("tiny/onnx") / "onnx/model.onnx"
    cached_snapshot(sources, "tiny/onnx")
    assert_array_equal(models.run_onnx(onnx.load(model).SerializeToString()), models.exported(str(sources.saved("tiny/onnx"))))


def cached_snapshot(sources: Sources, repo: str) -> str:
    return hub.snapshot_download(repo, cache_dir=sources.local.directory / "warm/.hub-cache", local_files_only=True)


def external_data_from_cache(sources: Sources) -> None:
    sources.staged("tiny/onnx")
    assert_array_equal(models.exported(cached_snapshot(sources, "tiny/onnx")), models.exported(str(sources.saved("tiny/onnx"))))


def external_data_survives(sources: Sources, environment: str, action: str) -> None:
    repo = f"tiny/onnx-{environment}-{action}"
    shutil.copytree(sources.saved("tiny/onnx"), sources.local.directory / repo)
    # Revisions are deleted by their commit, so each repository needs its own.
    (sources.local.directory / repo / "README.md").write_text(repo)
    staged = pin(sources.local, Path(repo).name, f"hf://{repo}")

    def files() -> list[tuple]:
        paths = [staged / file for file in files_of(staged)]
        return [(path, path.stat().st_ino, path.stat().st_mtime_ns, path.read_bytes()) for path in paths]

    before, commit = files(), Path(cached_snapshot(sources, repo)).name
    code = {
        "purge": f"hub.scan_cache_dir().delete_revisions('{commit}').execute()",
        "replace": f"hub.snapshot_download('{repo}', force_download=True)",
    }[action]
    cache = sources.local.directory / "warm/.hub-cache"
    client(sources, "warm", cache, PROGRAMS / environment / "bin/python", f"import huggingface_hub as hub; {code}")
    assert files() == before


def run_all() -> None:
    hub.utils.disable_progress_bars()
    torch.set_num_threads(1)
    with Sources() as sources, torch.no_grad():
        for repo in LOADERS:
            check(f"loaders, same output: {repo}", partial(same_output, sources, repo))
            check(f"loaders, damage stops a pin: {repo}", partial(damage_stops_a_pin, sources, repo))
        for repo, file in (("tiny/diffusers", "vqvae/diffusion_pytorch_model.safetensors"), ("Xenova/all-MiniLM-L6-v2", "onnx/model.onnx")):
            check(f"loaders, only a variant is left: {repo}", partial(variant_is_no_substitute, sources, repo, file))
        check("loaders, pull-through: tiny/diffusers", partial(pulled_pipeline, sources))
        check("loaders, onnx from wait: tiny/onnx", partial(external_data_from_wait, sources))
        check("loaders, onnxruntime from the cache: tiny/onnx", partial(external_data_from_cache, sources))
        for environment in ("hub-0.23", "hub-0.36"):
            for action in ("purge", "replace"):
                check(f"loaders, {action} by {environment}: tiny/onnx", partial(external_data_survives, sources, environment, action))
