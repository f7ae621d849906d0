"""The Helm chart, from installation to the replacement of a master."""

import json
import shutil
import signal
from dataclasses import replace
from pathlib import Path
from urllib.error import HTTPError

import pytest
from kube import CORE, NAMESPACE, NODES, Cluster
from sandbox import (
    REPO,
    Sandbox,
    assert_closed,
    assert_staged,
    main_pid,
    make_model,
    run,
    status,
    stop,
)

CHART = REPO / "deploy/helm/mooncake"
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
ENGINE = "trap exit TERM; cp /model/current/model.safetensors /model/loaded; echo loaded; sleep infinity & wait"
VALUES = {
    "master": {"config": {"id_retention_count": 2_000_000}},
    "client": {
        "allowSource": ["/models"],
        "config": {"label": {"pool": "a"}, "max_store_size": 2_000_000_000},
        "extraVolumes": [{"name": "source", "hostPath": {"path": "/models"}}],
        "extraVolumeMounts": [{"name": "source", "mountPath": "/models"}],
    },
    "hub": {"enabled": True},
    "engine": {
        "enabled": True,
        "model": "first",
        "container": {"image": "engine", "command": ["sh", "-ec", ENGINE]},
    },
}


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("master.replicas=5", "replicas"),
        ("master.ids={1,1,2}", "ids"),
        ("client.hostPath=/", "hostPath"),
        ("client.config.require-token=false", "is set by the chart"),
        ("engine.enabled=true,engine.container.image=x", "needs engine.model"),
    ],
)
def test_bad_values(setting: str, message: str) -> None:
    assert message in run("helm", "template", CHART, "--set", setting, fails=True)


@pytest.mark.parametrize(
    ("setting", "line"),
    [
        ("client.config.evict=true", "min_free: 15%"),
        ("client.config.min_free=200GB", "min_free: 200GB"),
        ("client.config.min_free=0", "min_free: 0"),
    ],
)
def test_min_free(setting: str, line: str) -> None:
    assert line in run("helm", "template", CHART, "--set", setting)


class Installation:
    def __init__(self, sandbox: Sandbox, release: Path) -> None:
        self.dir, self.release = sandbox.dir, release
        self.cluster = Cluster(sandbox)
        notes = run(
            "helm", "install", "mooncake", CHART, "-f", "-", input=json.dumps(VALUES)
        )
        # The second paragraph of the notes creates the Secrets.
        self.sh(notes.split("NOTES:")[1].split("\n\n")[1])
        self.wait()

    def sh(self, script: str) -> None:
        run("bash", "-ec", f'PATH="$0/bin:$PATH"\n{script}', self.release, cwd=self.dir)

    def wait(self) -> None:
        ready = self.cluster.ready
        self.cluster.until(
            "all pods",
            lambda: (
                len(ready("master")) == len(ready("client")) == 3
                and self.cluster.sandbox.records.read_text().count("mooncake-api") == 3
            ),
        )

    def upgrade(self, settings: str) -> None:
        run("helm", "upgrade", "mooncake", CHART, "--reuse-values", "--set", settings)

    def ctl(self, *arguments: str) -> str:
        master = self.cluster.pods["mooncake-master-0"].container
        container = replace(
            master,
            mounts=[*master.mounts, (self.dir / NODES[0] / "models", "/models", True)],
        )
        return run(*container.argv("mooncakectl", *arguments))

    def distribute(self, name: str) -> Path:
        model = make_model(self.dir / name)
        for node in NODES:
            shutil.copytree(model, self.dir / node / "models" / name)
        self.ctl(
            "distribute",
            f"/models/{name}",
            "--selector=pool=a",
            "--watch",
            f"--job-id={name}",
            f"--endpoint=https://mooncake-api.{DOMAIN}:9003",
        )
        assert_staged(
            model, (self.dir / node / "var/lib/mooncake-models" for node in NODES)
        )
        return model


def test_chart(sandbox: Sandbox, release: Path) -> None:
    run("helm", "lint", "--strict", CHART)
    chart = Installation(sandbox, release)
    masters, clients = chart.cluster.ready("master"), chart.cluster.ready("client")
    assert sorted(pod.node for pod in masters) == NODES
    assert_closed(f"{masters[0].host.ip}:9003", f"{clients[0].host.ip}:9300")
    engine_and_hub(chart)
    full_restart(chart)
    disruption_budget(chart)
    rolling_upgrade_to_rdma(chart)
    replace_master(chart)


def engine_and_hub(chart: Installation) -> None:
    cluster = chart.cluster
    (engine,) = (pod for name, pod in cluster.pods.items() if "engine" in name)
    assert engine.pending, "the engine started without its model"
    weights = chart.distribute("first") / "model.safetensors"
    cluster.until("the engine", lambda: "loaded" in cluster.sandbox.log(engine.name))
    run("cmp", weights, engine.volumes["model"] / "loaded")

    hub, path = f"mooncake-hub.{DOMAIN}", "first/resolve/main/model.safetensors"
    ip = dict(cluster.records())[hub]
    assert status(f"https://{ip}:9301/{path}") == 401
    chart.sh(f"""curl -fsS --cacert pki/ca.crt --oauth2-bearer "$(cat pki/admin.token)" \\
        --resolve {hub}:9301:{ip} https://{hub}:9301/{path} | cmp - {weights}""")


def full_restart(chart: Installation) -> None:
    pods = chart.cluster.pods
    old = {pod.host.ip for pod in pods.values()}
    for pod in pods.values():
        stop(pod.process, signal.SIGKILL)
    run("kubectl", "delete", "pods", "--all", "--wait=false")
    chart.wait()
    assert old.isdisjoint(pod.host.ip for pod in pods.values())
    assert "completed" in chart.ctl("jobs", "get", "first")
    assert len(json.loads(chart.ctl("nodes", "--json"))["nodes"]) == 3
    chart.distribute("after-restart")


def disruption_budget(chart: Installation) -> None:
    def evict(name: str) -> None:
        body = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": name},
        }
        chart.cluster.api(f"{CORE}/pods/{name}/eviction", "POST", body)

    run("kubectl", "wait", "pdb/mooncake-master", "--for=condition=DisruptionAllowed")
    evict("mooncake-master-0")
    with pytest.raises(HTTPError, match="429"):
        evict("mooncake-master-1")
    chart.wait()


def rolling_upgrade_to_rdma(chart: Installation) -> None:
    cluster = chart.cluster
    old = {*cluster.ready("master"), *cluster.ready("client")}
    chart.upgrade("rdma.enabled=true,master.antiAffinity=preferred")
    cluster.until("new pods", lambda: old.isdisjoint(cluster.pods.values()))
    chart.wait()
    for pod in cluster.ready("client"):
        process = Path(f"/proc/{main_pid(pod.process)}/status").read_text()
        assert "Uid:\t10001\t10001\t10001" in process
        assert "CapEff:\t0000000000004000" in process, "expected only CAP_IPC_LOCK"
    chart.distribute("after-upgrade")


def replace_master(chart: Installation) -> None:
    cluster, name = chart.cluster, "mooncake-master-1"
    host = f"{name}.mooncake-master.{DOMAIN}"
    survivors = {pod for pod in cluster.ready("master") if pod.name != name}
    chart.sh(f"""mooncakectl certs issue pki --master 4={host},mooncake-api.{DOMAIN}
        kubectl create secret generic mooncake-master-tls --from-file=pki/ca.crt \\
            --from-file=pki/master-{{1,4,3}}.{{crt,key}} --dry-run=client -o yaml | kubectl replace -f -""")
    chart.upgrade("master.bootstrap=false,master.ids={1,4,3}")
    run("kubectl", "delete", f"pvc/data-{name}", f"pod/{name}", "--wait=false")
    cluster.until(
        "the new master",
        lambda: (
            (pod := cluster.pods.get(name))
            and pod.probe("livenessProbe")
            and f"{pod.host.ip} {host}" in cluster.sandbox.records.read_text()
        ),
    )
    chart.ctl("cluster", "replace", "2", f"{host}:50051")
    chart.wait()
    assert survivors < set(cluster.ready("master"))
    chart.distribute("after-replacement")
