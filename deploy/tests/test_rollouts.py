"""A team's own chart, through updates, drains and the loss of a Node."""

import json
import os
import shutil
import signal
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import yaml
from installation import DRIVER, STORE, apply, engine, pin
from kube import NAMESPACE, Pod
from manual import FENCE
from sandbox import REPO, make_model, run, stop
from tenants import TEAM, Platform

LOAD = 'cp "$MOONCAKE_MODEL_PATH/model.safetensors" /tmp/new && mv /tmp/new /tmp/loaded'


def install(platform: Platform, *objects: dict, fails: bool = False) -> str:
    """Installs or upgrades a chart of these objects, and waits as Helm does."""
    chart = platform.dir / "app"
    (chart / "templates").mkdir(parents=True, exist_ok=True)
    (chart / "Chart.yaml").write_text("{apiVersion: v2, name: app, version: 1.0.0}")
    (chart / "templates/all.yaml").write_text("\n---\n".join(map(json.dumps, objects)))
    wait = ("--wait", f"--timeout={10 if fails else 110}s")
    return run("helm", "upgrade", "-i", "-n", TEAM, "app", chart, *wait, fails=fails)


def application(source: str) -> list[dict]:
    """Two replicas on different nodes, of a Pin that by itself selects only one."""
    labels = {"app": "chat"}
    selector = {"matchLabels": labels}
    pod = engine(TEAM, "chat", "", {"pin": "chat", "source": source})["spec"]
    del pod["nodeName"]
    pod["topologySpreadConstraints"] = [
        {
            "maxSkew": 1,
            "topologyKey": "kubernetes.io/hostname",
            "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": selector,
            "matchLabelKeys": ["pod-template-hash"],
        }
    ]
    deployment = {
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "chat"},
        "spec": {
            "replicas": 2,
            "selector": selector,
            "template": {"metadata": {"labels": labels}, "spec": pod},
        },
    }
    return [
        pin(TEAM, "chat", source=source, nodeSelector={"pool": "h100"}, count=1),
        deployment,
    ]


def serving(platform: Platform) -> list[Pod]:
    """A pod on a dead node counts as ready in Kubernetes, but not here."""
    pods = platform.cluster.pods(TEAM).values()
    return [p for p in pods if p.has("Ready") and p.node in platform.cluster.nodes]


@contextmanager
def always_serving(platform: Platform) -> Iterator[None]:
    done = threading.Event()

    def sample() -> list[int]:
        counts = []
        while not done.wait(0.1):
            counts.append(len(serving(platform)))
        return counts

    with ThreadPoolExecutor() as pool:
        counts = pool.submit(sample)
        try:
            yield
        finally:
            done.set()
        assert min(counts.result()) > 0


def assert_settles(platform: Platform, model: Path) -> None:
    run("kubectl", "-n", TEAM, "rollout", "status", "deployment/chat")
    platform.until(
        "two replicas and no others",
        lambda: len(serving(platform)) == len(platform.cluster.pods(TEAM)) == 2,
    )
    for pod in serving(platform):
        platform.assert_reads(pod.name, model)


def busy_node(platform: Platform) -> str:
    """One with a replica, and without the master that the test talks to."""
    spared = platform.cluster.pods()["mooncake-master-0"].node
    return next(pod.node for pod in serving(platform) if pod.node != spared)


def test_a_deployment_always_has_a_ready_pod(platform: Platform) -> None:
    cluster = platform.cluster
    run("kubectl", "label", "node", "gpu-c", "pool=h100")
    platform.upgrade("client.config.download_limit=2MiB/s,client.maxUnavailable=3")
    run("kubectl", "rollout", "status", "daemonset/mooncake-client")
    platform.wait()
    first, first_source = platform.model("v1")
    second = make_model(platform.dir / "v2")
    os.truncate(second / "model.safetensors", 50 << 20)
    second_source = platform.offer(second, "team/v2")

    install(platform, *application(first_source))
    assert_settles(platform, first)
    with always_serving(platform), ThreadPoolExecutor() as pool:
        update = pool.submit(install, platform, *application(second_source))
        platform.until("the update", lambda: platform.pins()["team.chat"]["pending"])
        old = serving(platform)
        platform.delete(f"pod/{old[0].name}")
        (new,) = platform.until(
            "its replacement", lambda: {*serving(platform)} - {*old}
        )
        platform.assert_reads(new.name, first)
        assert platform.pins()["team.chat"]["pending"], "the download ended too soon"
        update.result()
        assert_settles(platform, second)

        run("kubectl", "-n", TEAM, "rollout", "undo", "deployment/chat")
        assert_settles(platform, first)

        drained = busy_node(platform)
        run(
            "kubectl", "drain", drained, "--ignore-daemonsets", "--delete-emptydir-data"
        )
        assert_settles(platform, first)
        cordoned = f"{DRIVER}/cordoned"
        assert platform.nodes()[drained]["labels"][cordoned] == "true"
        run("kubectl", "uncordon", drained)
        platform.wait()
        platform.until(
            "the cordon to end",
            lambda: cordoned not in platform.nodes()[drained]["labels"],
        )

        removed = busy_node(platform)
        stop(cluster.nodes.pop(removed).process, signal.SIGKILL)
        run("kubectl", "delete", "node", removed)
        platform.until("another replica", lambda: len(serving(platform)) == 2)
        assert_settles(platform, first)
        platform.until("the removal", lambda: removed not in platform.nodes())
        platform.wait_pin("chat")


def test_what_a_team_sees(platform: Platform) -> None:
    run("kubectl", "label", "node", "gpu-a", f"{DRIVER}/gpu=ready")
    first, source = platform.model("v1")
    helm_waits_for_pins(platform, source)
    held_update(platform, first, source)
    removed_directory(platform, first)
    metrics(platform)
    platform.delete("pods", "--all")
    run("kubectl", "delete", "-n", TEAM, "pin/chat")
    platform.until("the unmounts", lambda: platform.leftovers() == [f"{DRIVER}/gpu"])
    without_clients(platform, source)


def helm_waits_for_pins(platform: Platform, source: str) -> None:
    for refused in "file:///models/other", "file:///models/team/missing":
        assert "Pin" in install(platform, pin(TEAM, "app", source=refused), fails=True)
    install(platform, pin(TEAM, "app", source=source, nodeSelector={"pool": "none"}))
    assert "0 nodes" in platform.wait_pin("app", "WaitingForNodes")
    run("kubectl", "delete", "-n", TEAM, "pin/app")


def held_update(platform: Platform, first: Path, source: str) -> None:
    platform.pin("chat", source)
    platform.wait_pin("chat")
    second, source = platform.model("v2")
    pool = {"pool": "h100"}
    platform.pin("chat", source, nodeSelector=pool, hold=True, minReady="50%")
    platform.until("the hold", lambda: "It is held" in platform.wait_pin("chat"))
    assert platform.get("pin", "get", "team.chat")["min_ready"] == "50%"
    apply(engine(TEAM, "canary", "gpu-a", {"pin": "chat", "source": source}))
    apply(engine(TEAM, "before", "gpu-a", {"pin": "chat"}))
    platform.assert_reads("canary", second)
    platform.assert_reads("before", first)

    platform.pin("chat", source)
    platform.until("the switch", lambda: not platform.pins()["team.chat"]["pending"])
    platform.wait_pin("chat")
    assert platform.get("pin", "get", "team.chat")["min_ready"] == "100%"
    apply(engine(TEAM, "after", "gpu-a", {"pin": "chat"}))
    platform.assert_reads("after", second)


def removed_directory(platform: Platform, first: Path) -> None:
    """A repaired file appears immediately, and a directory that was staged again when the container restarts."""
    cluster = platform.cluster
    (config,) = cluster.nodes["gpu-a"].path(STORE).glob("[!.]*/v1/*/*/config.json")
    name = f"v1@{platform.get('models', 'get', 'v1')['model_ref']['revision']}"
    config.unlink()
    platform.ctl("models", "verify", name)
    platform.until("the repair", config.exists)
    platform.assert_reads("before", first)

    shutil.rmtree(config.parent)
    platform.until("the new mount", lambda: "mounted again" in platform.driver_log())
    cluster.kill(cluster.pods(TEAM)["before"], "engine")
    platform.until(
        "the restart",
        lambda: (
            (pod := cluster.pods(TEAM)["before"]).containers[0]["restartCount"]
            and pod.accepts_exec()
        ),
    )
    platform.assert_reads("before", first)


def metrics(platform: Platform) -> None:
    def page(pod: Pod) -> list[str]:
        return run("curl", "-fsS", f"http://{pod.ip}:9310/metrics").splitlines()

    client = next(pod for pod in platform.cluster.of("client") if pod.node == "gpu-a")
    assert "mooncake_volumes_mounted 3" in page(client)
    for pod in platform.cluster.of("controller"):
        leads = int(pod == platform.controller())
        assert pod.has("Ready")
        for name in "leader", "masters_reachable":
            assert f"mooncake_controller_{name} {leads}" in page(pod)


def without_clients(platform: Platform, source: str) -> None:
    platform.upgrade("client.nodeSelector.pool=none")
    platform.until(
        "the clients to stop",
        lambda: all(node["status"] != "up" for node in platform.nodes().values()),
    )
    install(platform, pin(TEAM, "app", source=source, nodeSelector={"pool": "none"}))
    assert "no client" in platform.wait_pin("app", "WaitingForNodes")
    run("kubectl", "label", "--overwrite", "node", "gpu-c", "pool=none")
    platform.wait_pin("app")


def sidecar_example(platform: Platform) -> tuple[dict, dict]:
    """Runs the commands of the manual's example, and returns its Pin and Deployment, adapted to this cluster."""
    text = (REPO / "docs/reference/kubernetes.md").read_text()
    text = text.split("### Reload without a restart")[1]
    for written, here in (
        ("-n mooncake ", f"-n {NAMESPACE} "),
        (".mooncake.svc", f".{NAMESPACE}.svc"),
        ("'my-org/*'", "'v*'"),
    ):
        text = text.replace(written, here)
    (_, script), (_, manifests), *_ = FENCE.findall(text)
    run("bash", "-ec", script, cwd=platform.dir)
    chat, deployment = yaml.safe_load_all(manifests)

    template = deployment["spec"]["template"]
    pod, restricted = template["spec"], engine(TEAM, "", "", {})["spec"]
    (idle,) = restricted["containers"]
    server, follow = pod["containers"]
    server.update(image=idle["image"], command=idle["command"])
    follow["args"] = [f"--exec={LOAD}" if "--sglang" in a else a for a in follow["args"]]
    server["securityContext"] = follow["securityContext"] = idle["securityContext"]
    pod["securityContext"] = restricted["securityContext"]
    apart = {
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": deployment["spec"]["selector"],
    }
    pod["affinity"] = {
        "podAntiAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [apart]}
    }
    template["metadata"]["annotations"] = {
        "kubectl.kubernetes.io/default-container": "follow"
    }
    return chat, deployment


def has_loaded(pod: Pod, model: Path) -> bool:
    found = pod.exec("sh", "-c", "cat /tmp/loaded | sha256sum")
    return found == run("sh", "-c", "sha256sum <model.safetensors", cwd=model)


def sidecars_take_turns(platform: Platform, loaded: Path, source: str) -> Path:
    """Updates the manual's example from this version, and returns the new one."""

    def details() -> dict:
        return platform.get("pin", "get", "team.chat")

    def engine_nodes() -> set[str]:
        groups = details().get("engines", [])
        return {node.split(":")[0] for group in groups for node in group["nodes"]}

    platform.cluster.route("mooncake-node")
    chat, deployment = sidecar_example(platform)
    chat["spec"]["source"] = source
    apply(chat)
    apply(deployment)
    platform.until("the replicas", lambda: len(serving(platform)) == 3)
    pods = [pod for pod in serving(platform) if pod.name.startswith("chat-")]
    platform.until(
        "each sidecar to report to its own node",
        lambda: engine_nodes() == {pod.node for pod in pods},
    )
    platform.until("the first loads", lambda: all(has_loaded(p, loaded) for p in pods))
    assert details()["max_reloading"] == "25%"
    assert details()["engines"][0]["name"] in {pod.name for pod in pods}

    update, chat["spec"]["source"] = platform.model("v3")
    apply(chat)
    platform.until("both turns", lambda: all(has_loaded(p, update) for p in pods))

    run("kubectl", "scale", "-n", TEAM, "deployment/chat", "--replicas=1")
    (leaving,) = platform.until("the scale-down", lambda: {*pods} - {*serving(platform)})
    platform.until("its sidecar to leave", lambda: len(engine_nodes()) == 1)
    run("kubectl", "exec", "-n", TEAM, leaving.name, "-c", "engine", "--", "true")
    assert not details()["engine_health"]["degraded"]
    platform.delete("deployment/chat")
    return update


def test_a_sidecar_follows_its_pin_and_a_pod_can_push(platform: Platform) -> None:
    platform.upgrade("client.acceptPushes=true")
    run("kubectl", "rollout", "status", "daemonset/mooncake-client")
    platform.wait()
    first, source = platform.model("v1")
    platform.pin("chat", source)
    # As in the manual of 0.6.0, this sidecar has no route to its node.
    pod = engine(TEAM, "engine", "gpu-a", {"pin": "chat", "follow": "true"})
    (container,) = pod["spec"]["containers"]
    container["volumeMounts"][0]["mountPropagation"] = "HostToContainer"
    container["command"] = ["mooncakectl", "follow", f"{TEAM}.chat", "--root=/model", f"--exec={LOAD}"]
    apply(pod)
    (unrouted,) = platform.until("the pod", lambda: serving(platform))
    platform.until("the first version", lambda: has_loaded(unrouted, first))
    second, source = platform.model("v2")
    platform.pin("chat", source)
    platform.until("the second version", lambda: has_loaded(unrouted, second))
    count = "find /model -name config.json | wc -l"
    platform.until("the first to leave", lambda: unrouted.exec("sh", "-c", count) == "1\n")
    assert unrouted.exec("sh", "-c", "touch /model/x /model/current/x 2>&1 | wc -l") == "2\n"

    third = sidecars_take_turns(platform, second, source)
    platform.until("the wait", lambda: "for its turn" in run("kubectl", "logs", "-n", TEAM, "engine"))
    assert has_loaded(unrouted, second)
    no_limit = '{"spec": {"maxReloading": "100%"}}'
    run("kubectl", "patch", "-n", TEAM, "pin/chat", "--type=merge", f"--patch={no_limit}")
    platform.until("the third version", lambda: has_loaded(unrouted, third))

    pushed = platform.get("push", "/usr/bin/env", "--model-id=pushed", "--all")
    assert pushed["copies"] >= 2
    platform.delete("pods", "--all")
    run("kubectl", "delete", "-n", TEAM, "pin/chat")
    platform.assert_clean()
