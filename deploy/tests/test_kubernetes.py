"""Pins, volumes and Nodes, as a platform team and its tenants use them."""

import json
import os
import random
import re
import shutil
import signal
import statistics
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from installation import (
    CHART,
    CLIENT,
    DOMAIN,
    IDLE,
    IMAGE,
    STORE,
    Installation,
    apply,
    engine,
    pin,
)
from kube import NODES, Cluster
from sandbox import GATEWAY, VERSION, WORK, Sandbox, make_model, run, stop
from tenants import OTHER, TEAM, Platform


def test_pins_and_volumes(platform: Platform) -> None:
    first = real_model_in_a_restricted_namespace(platform)
    second = update(platform, first)
    other_namespaces(platform)
    refused_pins(platform)
    foreign_pins(platform)
    mounts_outlast_everything(platform, first, second)
    platform.delete("pods", "--all")
    platform.assert_clean()
    platform.until(
        "the deletions", lambda: not platform.get("models", "deletions")["deletions"]
    )


def real_model_in_a_restricted_namespace(platform: Platform) -> Path:
    model = shutil.copytree(os.environ["REAL_MODEL"], platform.dir / "v1")
    run(
        "kubectl",
        "create",
        "rolebinding",
        "dev",
        "-n",
        TEAM,
        "--clusterrole=edit",
        "--user=dev",
    )
    source = platform.offer(model, "team/v1")
    manifest = pin(TEAM, "chat", source=source, nodeSelector={"pool": "h100"}, keep=1)
    run("kubectl", "--as=dev", "apply", "-f", "-", input=json.dumps(manifest))
    apply(engine(TEAM, "old", "gpu-a", {"pin": "chat"}))
    run(
        "kubectl",
        "wait",
        "-n",
        TEAM,
        "--for=condition=Ready",
        "--timeout=100s",
        "pin/chat",
    )
    assert re.search(
        r"chat +True +Staged +2 +2 ", run("kubectl", "get", "-n", TEAM, "pins")
    )
    platform.wait_event("chat", "Staged")
    platform.until(
        "the Node labels", lambda: platform.labeled("chat") == ["gpu-a", "gpu-b"]
    )

    platform.assert_reads("old", model)
    pod = platform.cluster.pods(TEAM)["old"]
    stored = (
        platform.cluster.nodes["gpu-a"].path(STORE)
        / "pins/team.chat/current/model.safetensors"
    )
    stat = stored.stat()
    assert pod.exec("stat", "-c", "%d %i", "/model/model.safetensors").split() == [
        str(stat.st_dev),
        str(stat.st_ino),
    ]
    assert stat.st_gid == 10001, "fsGroup changed the store"
    (mount,) = (
        line
        for line in platform.cluster.nodes["gpu-a"].mounts()
        if "kubernetes.io~csi" in line
    )
    assert " ro,nosuid,nodev" in mount
    assert "Read-only" in pod.exec("sh", "-c", "touch /model/x 2>&1 || true")
    return model


def update(platform: Platform, first: Path) -> Path:
    second, source = platform.model("v2")
    apply(engine(TEAM, "early", "gpu-a", {"pin": "chat", "source": source}))
    platform.wait_event("early", "but file:///models/team/v1 is in effect")
    platform.pin("chat", source, nodeSelector={"pool": "h100"}, keep=1)
    platform.wait_pin("chat")
    apply(engine(TEAM, "new", "gpu-a", {"pin": "chat"}))
    for name, model in ("new", second), ("early", second), ("old", first):
        platform.assert_reads(name, model)
    holds = {
        c["node_id"]: [h["kind"] for h in c["kept_by"]]
        for c in platform.get("models", "get", "v1")["copies"]
    }
    assert holds == {"gpu-a:50052": ["in_use"], "gpu-b:50052": []}
    return second


def other_namespaces(platform: Platform) -> None:
    spoof = {"pin": "chat", "csi.storage.k8s.io/pod.namespace": TEAM}
    refusals = [
        (
            engine(OTHER, "same-name", "gpu-a", {"pin": "chat"}),
            "only a Pin of its own namespace",
        ),
        (engine(OTHER, "spoofed", "gpu-a", spoof), "Pin other/chat: it does not exist"),
        (
            engine(OTHER, "by-model", "gpu-a", {"model": "team.chat"}),
            "a Pin in namespace other",
        ),
        (
            engine(TEAM, "writable", "gpu-a", {"pin": "chat"}, read_only=False),
            "Set readOnly",
        ),
        (
            engine(TEAM, "unselected", "gpu-c", {"pin": "chat"}),
            "this node does not have it",
        ),
    ]
    for manifest, _ in refusals:
        apply(manifest)
    for manifest, text in refusals:
        platform.wait_event(manifest["metadata"]["name"], text)
    assert not any(pod.has("Ready") for pod in platform.cluster.pods(OTHER).values())
    platform.delete("pod/writable", "pod/unselected")


def refused_pins(platform: Platform) -> None:
    apply(pin(OTHER, "chat", source="file:///models/team/v2"))
    assert "may use no source" in platform.wait_pin("chat", "SourceNotAllowed", OTHER)
    run("kubectl", "delete", "-n", OTHER, "pin/chat")
    for spec, reason, text in [
        ({"source": "file:///models/team/../x"}, "SourceNotAllowed", "component"),
        (
            {"source": "file:///models/team/v2", "deadline": "soon"},
            "InvalidSpec",
            "deadline",
        ),
        ({"source": "file:///models/team/late"}, "Refused", "late"),
    ]:
        apply(pin(TEAM, "bad", **spec))
        assert text in platform.wait_pin("bad", reason)
    platform.model("late")
    platform.wait_pin("bad")
    run("kubectl", "delete", "-n", TEAM, "pin/bad")
    assert not platform.labeled("bad") and list(platform.pins()) == ["team.chat"]


def foreign_pins(platform: Platform) -> None:
    platform.ctl(
        "pin", "create", "team.manual", "file:///models/team/late", "--all", "--watch"
    )
    before = platform.pins()["team.manual"]
    platform.pin("manual", "file:///models/team/v2")
    platform.wait_pin("manual", "NameTaken")
    # This pod stays, so that the kubelet later restarts while it waits.
    apply(engine(TEAM, "squatter", "gpu-a", {"pin": "manual"}))
    platform.wait_event("squatter", "NameTaken")
    run("kubectl", "delete", "-n", TEAM, "pin/manual")
    assert platform.pins()["team.manual"] == before
    platform.ctl("pin", "delete", "team.manual")

    assert "managed by" in platform.ctl(
        "pin", "update", "team.chat", "--keep=3", fails=True
    )
    platform.ctl("pin", "delete", "team.chat")
    platform.until("the pin to return", lambda: "team.chat" in platform.pins())


def mounts_outlast_everything(platform: Platform, first: Path, second: Path) -> None:
    cluster = platform.cluster
    old = set(cluster.pods().values())
    # The namespace loses its source, and with it the pin.
    run(
        "helm",
        "upgrade",
        "mooncake",
        CHART,
        "--reuse-values",
        "--set-json=controller.sources=[]",
    )
    run("kubectl", "delete", "pods", "--all", "--wait=false")
    platform.until("new pods", lambda: old.isdisjoint(cluster.pods().values()))
    platform.wait()
    platform.wait_pin("chat", "SourceNotAllowed")
    platform.until("the pin to go", lambda: not platform.pins())
    platform.delete("pin/chat")
    # A kubelet that is killed while it starts a container counts that as a crash.
    run("kubectl", "rollout", "status", "deployment/mooncake-controller")
    running = cluster.of("master") + [cluster.pods(TEAM)[n] for n in ("old", "new")]
    cluster.nodes["gpu-a"].restart_kubelet()
    platform.until("the kubelet", lambda: platform.driver_log().count("registered") > 1)
    platform.until(
        "it to know its pods again",
        lambda: all(pod.accepts_exec() for pod in running),
    )
    platform.wait()
    for name in "v1", "v2":
        platform.delete_model(name, "--all")
    platform.until(
        "both deletions to wait",
        lambda: platform.ctl("models", "deletions").count("it is mounted") == 2,
    )
    platform.assert_reads("old", first)
    platform.assert_reads("new", second)


def test_a_volume_waits_across_timeouts(platform: Platform) -> None:
    cluster = platform.cluster
    run(
        "helm",
        "upgrade",
        "mooncake",
        CHART,
        "--reuse-values",
        "--set=client.config.download_limit=2MiB/s",
    )
    run("kubectl", "rollout", "status", "daemonset/mooncake-client")
    platform.wait()
    model = make_model(platform.dir / "slow")
    os.truncate(model / "model.safetensors", 280 << 20)
    platform.pin("slow", platform.offer(model, "team/slow"), nodes=["gpu-a"])
    apply(engine(TEAM, "patient", "gpu-a", {"pin": "slow"}))
    platform.wait_event("patient", "is on 0 of 1 nodes")
    platform.assert_reads("patient", model)
    events = cluster.api(
        "/api/v1/events?fieldSelector=involvedObject.name=patient,reason=FailedMount"
    )["items"]
    assert sum(event["count"] for event in events) >= 2
    assert not any("DeadlineExceeded" in event["message"] for event in events)
    (job,) = platform.get("jobs", "list")["jobs"]
    assert job["status"] == "completed"


def test_kills_at_each_step(platform: Platform) -> None:
    cluster, seed = platform.cluster, random.randrange(1 << 32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    (first, first_source), (second, second_source) = (
        platform.model("v1"),
        platform.model("v2"),
    )

    def step(action: Callable[[], object], frozen: bool) -> None:
        """Kills the driver, the controller and the leader, in the middle of the action or having missed it."""
        platform.wait()
        client = next(pod for pod in cluster.of("client") if pod.node == "gpu-a")
        victims = [
            (client, "volumes"),
            (platform.controller(), "controller"),
            (platform.leader(), "master"),
        ]
        rng.shuffle(victims)
        for pod, container in victims if frozen else []:
            cluster.kill(pod, container, "STOP")
        action()
        for pod, container in victims:
            time.sleep(rng.uniform(0, 0.5))
            cluster.kill(pod, container)
        platform.until("the restarts", cluster.has_restarted)

    for frozen in False, True:
        step(lambda: platform.pin("chat", first_source), frozen)
        platform.wait_pin("chat")
        step(lambda: apply(engine(TEAM, "old", "gpu-a", {"pin": "chat"})), frozen)
        platform.assert_reads("old", first)
        step(lambda: platform.pin("chat", second_source), frozen)
        platform.wait_pin("chat")
        step(lambda: apply(engine(TEAM, "new", "gpu-a", {"pin": "chat"})), frozen)
        platform.assert_reads("new", second)
        platform.assert_reads("old", first)
        step(lambda: run("kubectl", "label", "node", "gpu-c", "pool=h100"), frozen)
        platform.until("three labels", lambda: platform.labeled("chat") == NODES)
        step(lambda: run("kubectl", "label", "node", "gpu-c", "pool-"), frozen)
        platform.until("two labels", lambda: platform.labeled("chat") == NODES[:2])
        step(lambda: platform.delete("pod/old"), frozen)
        step(lambda: platform.delete("pod/new", "--force"), frozen)
        step(lambda: platform.delete("pin/chat"), frozen)
        platform.wait()
        platform.assert_clean()

    # A standby takes over from a frozen controller, and finds the pin of an object that lost its finalizer.
    platform.pin("chat", first_source)
    platform.wait_pin("chat")
    frozen_controller = platform.controller()
    cluster.kill(frozen_controller, "controller", "STOP")
    run(
        "kubectl",
        "patch",
        "-n",
        TEAM,
        "pin/chat",
        "--type=merge",
        '--patch={"metadata": {"finalizers": null}}',
    )
    platform.delete("pin/chat")
    platform.assert_clean()
    cluster.kill(frozen_controller, "controller", "CONT")
    platform.until(
        "it to step down",
        lambda: "lost the lease" in run("kubectl", "logs", frozen_controller.name),
    )
    assert platform.controller() != frozen_controller


class ApiOnlyNodes:
    """Node objects without a kubelet. Each has a real client, which runs outside the cluster."""

    def __init__(self, platform: Platform, release: Path) -> None:
        self.platform, self.release, self.clients = platform, release, {}
        for key in "ca.crt", "node.crt", "node.key":
            (platform.dir / key).write_text(
                platform.secret("mooncake-generated-node", key)
            )

    def add(self, name: str, labels: dict[str, str] | None) -> None:
        """Without labels, there is only the client."""
        directory, port = self.platform.dir, 20000 + 2 * len(self.clients)
        if labels is not None:
            node = {
                "metadata": {"name": name, "labels": labels},
                "spec": {"taints": [{"key": "api-only", "effect": "NoSchedule"}]},
            }
            self.platform.cluster.api("/api/v1/nodes", "POST", node)
        self.clients[name] = self.platform.cluster.sandbox.spawn(
            "clients",
            self.release / "bin/mooncake_client",
            f"--node-id={name}:50052",
            "--masters="
            + ",".join(
                f"mooncake-master-{n}.mooncake-master.{DOMAIN}:50051" for n in range(3)
            ),
            *(
                f"--data-address={GATEWAY}:{port}",
                f"--http-address={GATEWAY}:{port + 1}",
            ),
            *(
                f"--root={directory}/stores/{name}",
                "--transport=tcp",
                "--memory-budget=128MiB",
                "--log-level=warn",
            ),
            *(
                f"--tls-ca-file={directory}/ca.crt",
                f"--tls-cert-file={directory}/node.crt",
            ),
            f"--tls-key-file={directory}/node.key",
        )


def test_nodes_follow_the_autoscaler(platform: Platform, release: Path) -> None:
    fleet = ApiOnlyNodes(platform, release)
    platform.pin("chat", platform.model("v1")[1], nodeSelector={"pool": "spot"})
    platform.wait_pin("chat", "WaitingForNodes")
    labels = platform.nodes()["gpu-a"]["labels"]
    assert [labels[key] for key in ("pool", "zone", "rack")] == ["h100", "z1", "z1"]

    fleet.add("spot-1", {"pool": "spot"})
    fleet.add("outsider", None)
    platform.wait_pin("chat")
    platform.until("the label", lambda: platform.labeled("chat") == ["spot-1"])
    platform.ctl("nodes", "label", "spot-1:50052", "by=hand")
    run("kubectl", "label", "node", "spot-1", "new=label")
    platform.until(
        "both labels",
        lambda: {"by", "new"} <= platform.nodes()["spot-1"]["labels"].keys(),
    )

    only = platform.model("only")[1]
    platform.ctl("distribute", only, "--to=spot-1:50052", "--watch")
    seed = next(
        c["node_id"]
        for c in platform.get("models", "get", "only")["copies"]
        if "gpu" in c["node_id"]
    )
    platform.delete_model("only", f"--from={seed}")
    stop(fleet.clients["outsider"])
    stop(fleet.clients["spot-1"], signal.SIGKILL)
    run("kubectl", "delete", "node", "spot-1")
    platform.wait_event("spot-1", "local/only@")
    platform.until(
        "the removal", lambda: sorted(platform.nodes()) == [*NODES, "outsider"]
    )

    platform.wait_pin("chat", "WaitingForNodes")
    fleet.add("spot-1", {"pool": "spot"})
    platform.until("the label", lambda: platform.labeled("chat") == ["spot-1"])


def test_500_nodes(
    platform: Platform, release: Path, record_property: Callable
) -> None:
    """Asserts that a settled cluster writes nothing. The times are only reported."""
    cluster, fleet = platform.cluster, ApiOnlyNodes(platform, release)
    model, source = platform.model("v1")
    platform.pin("chat", source)
    features = {f"feature.node.kubernetes.io/cpu-{n}": "true" for n in range(60)}
    for n in range(500):
        fleet.add(f"api-{n}", {**features, "pool": "idle"})
        if n % 50 == 49:
            platform.until(
                "their labels",
                lambda: (
                    sum("pool" in node["labels"] for node in platform.nodes().values())
                    == len(fleet.clients) + 2
                ),
            )

    delays = []
    for n in range(0, 500, 50):
        link = platform.dir / f"stores/api-{n}/pins/team.chat/current"
        start = time.monotonic()
        cluster.api(
            f"/api/v1/nodes/api-{n}",
            "PATCH",
            {"metadata": {"labels": {"pool": "h100"}}},
        )
        platform.until("the model", link.exists)
        delays.append(time.monotonic() - start)
    record_property("seconds from a relabel to the pin's link", summary(delays))

    for n in range(10):
        apply(engine(TEAM, f"warm-{n}", "gpu-a", {"pin": "chat"}))
        platform.assert_reads(f"warm-{n}", model)
    log = platform.driver_log()
    record_property(
        "seconds per warm mount",
        summary([int(ms) / 1000 for ms in re.findall(r"elapsed_ms=(\d+)", log)]),
    )

    platform.until("all labels", lambda: len(platform.labeled("chat")) == 12)
    platform.until("the status", lambda: "12 of 12" in platform.wait_pin("chat"))
    before = (cluster.writes(), platform.audit_log())
    # A new leader, with nothing in memory, must find nothing to do either.
    run("kubectl", "delete", "pod", platform.controller().name)
    renewals = len(cluster.writes(leases=True))
    platform.until(
        "20 renewals of the lease",
        lambda: len(cluster.writes(leases=True)) >= renewals + 20,
    )
    assert "in contact with the masters" in run(
        "kubectl", "logs", platform.controller().name
    )
    assert all(before) and (cluster.writes(), platform.audit_log()) == before


def summary(values: list[float]) -> str:
    return f"median {statistics.median(values):.2f}, maximum {max(values):.2f} of {len(values)}"


@pytest.mark.parametrize("flag", ["--reset-then-reuse-values", "--reuse-values"])
def test_upgrade_from_493085f(sandbox: Sandbox, release: Path, flag: str) -> None:
    cluster = Cluster(sandbox)
    values = {
        "image": {"tag": "493085f-old"},
        "client": {**CLIENT, "config": {"label": {"pool": "a"}}},
        "engine": {
            "enabled": True,
            "model": "chat",
            "container": {"image": IMAGE, "command": ["sh", "-c", IDLE]},
        },
    }
    chart = Installation(cluster, values, WORK / "old/deploy/helm/mooncake")
    chart.sh(chart.notes.split("\n\n")[1], release)
    chart.wait()
    # The client's own label must keep its meaning.
    run("kubectl", "label", "nodes", "--all", "pool=other")
    model = make_model(sandbox.dir / "chat")
    cluster.until(
        "pins", lambda: chart.get("cluster", "status")["cluster_version"] == 4
    )
    chart.ctl(
        "pin",
        "create",
        "chat",
        chart.offer(model, "chat"),
        "--selector=pool=a",
        "--watch",
    )

    def stored() -> list[int]:
        weights = f"{STORE}/pins/chat/current/model.safetensors"
        return [node.path(weights).stat().st_ino for node in cluster.nodes.values()]

    cluster.until("the engine", lambda: cluster.ready("engine"))
    before, jobs, old = (
        stored(),
        chart.get("jobs", "list")["jobs"],
        {*cluster.of("master"), *cluster.of("client")},
    )
    settings = f"--set=image.tag={VERSION},client.config.min_free=0"
    upgrade = ("helm", "upgrade", "mooncake", CHART, flag, settings)
    assert "older than 0.8.0" in run(*upgrade, fails=True)
    run("kubectl", "scale", "statefulset/mooncake-master", "--replicas=0")
    replicas = ("kubectl", "get", "statefulset/mooncake-master", "-o")
    cluster.until(
        "no masters", lambda: run(*replicas, "jsonpath={.status.replicas}") == "0"
    )
    run(*upgrade)
    cluster.until("new pods", lambda: old.isdisjoint(cluster.pods().values()))
    chart.wait()
    cluster.until(
        "the cluster version",
        lambda: chart.get("cluster", "status")["cluster_version"] >= 7,
    )
    run("kubectl", "rollout", "status", "deployment/mooncake-engine")
    (pod,) = cluster.ready("engine")
    assert (
        int(pod.exec("stat", "-c", "%i", "/model/current/model.safetensors")) in before
    )
    cluster.until("the pin", lambda: chart.pins()["chat"]["nodes"] == 3)
    assert (stored(), chart.pins()["chat"]["status"]) == (before, "ready")
    assert {job["job_id"] for job in jobs} <= {
        job["job_id"] for job in chart.get("jobs", "list")["jobs"]
    }
    assert "generated" not in run("kubectl", "get", "secrets")

    has_controller = flag != "--reuse-values"
    assert (
        bool(cluster.of("controller"))
        == has_controller
        == ("csi" in pod.manifest["spec"]["volumes"][0])
    )
    if has_controller:
        master = cluster.pods()["mooncake-master-1"]
        assert master.exec("ls", "/etc/mooncake/tls").split() == [
            "ca.crt",
            "master-2.crt",
            "master-2.key",
        ]
        apply(
            pin(
                "models",
                "new",
                source="file:///models/chat",
                nodeSelector={"kubernetes.io/hostname": "gpu-a"},
            )
        )
        run("kubectl", "wait", "--for=condition=Ready", "--timeout=100s", "pin/new")
