"""The Helm chart, from installation to the replacement of a master."""

import json
import os
import re
import shutil
import time
from pathlib import Path
from urllib.error import HTTPError

import pytest
import yaml
from installation import (
    CHART,
    CLIENT,
    DOMAIN,
    DRIVER,
    IMAGE,
    NAMESPACED,
    SOURCE,
    STORE,
    Installation,
    apply,
    pin,
)
from kube import CORE, NAMESPACE, NODES, Cluster
from manual import Reader, examples
from sandbox import (
    REPO,
    VERSION,
    Sandbox,
    assert_closed,
    assert_staged,
    make_model,
    run,
    status,
)

ENGINE = "trap exit TERM; cp /model/current/model.safetensors /model/loaded; echo loaded; sleep infinity & wait"
VALUES = {
    "master": {"config": {"id_retention_count": 2_000_000}},
    "client": {
        **CLIENT,
        "config": {
            "label": {"pool": "a"},
            "max_store_size": 2_000_000_000,
            "min_free": 0,
        },
        "podLabels": {"team": "a", "app.kubernetes.io/component": "ignored"},
    },
    "hub": {"enabled": True},
    "engine": {
        "enabled": True,
        "model": "first",
        "container": {
            "image": IMAGE,
            "command": ["sh", "-ec", ENGINE],
        },
    },
}


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("master.replicas=5", "replicas"),
        ("master.ids={1,1,2}", "ids"),
        ("client.hostPath=/", "hostPath"),
        ("client.seLinuxOptions=spc_t", "seLinuxOptions"),
        ("engine.seLinuxOptions.typ=spc_t", "seLinuxOptions"),
        ("client.config.require-token=false", "is set by the chart"),
        ("engine.enabled=true,engine.container.image=x", "needs engine.model"),
        ("backup.enabled=true", "needs backup.claimName"),
        ("controller.sources[0].allow={hf://}", "namespaces"),
        (
            "controller.sources[0].namespaces={a},controller.sources[0].allow={org/name}",
            "allow",
        ),
    ],
)
def test_bad_values(setting: str, message: str) -> None:
    assert message in run("helm", "template", CHART, "--set", setting, fails=True)


@pytest.mark.parametrize(
    ("setting", "lines"),
    [
        ("evict=true", {"min_free: 20%"}),
        (
            "min_free=200GB,client.config.memory-budget=2GiB",
            {"min_free: 200GB", "memory-budget: 2GiB"},
        ),
        (
            "min_free=0,client.resources.requests.memory=1.5Gi",
            {"min_free: 0", f"memory_budget: {3 << 29}"},
        ),
        (
            "min_free=0,client.resources.requests.memory=2G",
            {"min_free: 0", "memory_budget: 2000000000"},
        ),
        (
            "min_free=0,client.resources.requests.memory=64Mi",
            {"min_free: 0", f"memory_budget: {128 << 20}"},
        ),
        (
            "min_free=0,client.resources.limits.memory=512Mi",
            {"min_free: 0", f"memory_budget: {384 << 20}"},
        ),
        (
            "min_free=0,client.resources.limits.memory=1Gi",
            {"min_free: 0", f"memory_budget: {512 << 20}"},
        ),
        ("min_free=0,client.resources.limits.memory=64Gi", {"min_free: 0"}),
        ("min-free=9%,client.resources=null", {"min-free: 9%"}),
        ("min_free=0,client.resources=null", {"min_free: 0"}),
    ],
)
def test_space_and_memory(setting: str, lines: set[str]) -> None:
    text = run("helm", "template", CHART, "--set", f"client.config.{setting}")
    assert set(re.findall(r"(?:min.free|memory.budget): .*", text)) == lines


def test_a_default_client_fits_a_small_machine() -> None:
    text = run("helm", "template", CHART, "--show-only", "templates/client.yaml")
    assert '"requests":{"cpu":"250m","memory":"512Mi"}' in text


def test_trusted_keys() -> None:
    pem = "-----BEGIN PUBLIC KEY-----\nAAAA\n-----END PUBLIC KEY-----\n"
    keys = [
        {"name": "release", "pem": pem},
        {"name": "team", "pem": pem, "prefix": "s3://team/"},
    ]
    text = run(
        "helm", "template", CHART, f"--set-json=client.trustedKeys={json.dumps(keys)}"
    )
    (files,) = (
        item["data"]
        for item in yaml.safe_load_all(text)
        if item and "team.pub" in item.get("data", {})
    )
    assert files.pop("release.pub") == files.pop("team.pub") == pem
    (config,) = files.values()
    assert yaml.safe_load(config)["trusted_key"] == [
        "/etc/mooncake/config/release.pub",
        "s3://team/=/etc/mooncake/config/team.pub",
    ]


def test_source_credentials() -> None:
    value = json.dumps([{"prefix": "s3://team-a/", "secret": "team-a"}])
    text = run(
        "helm", "template", CHART, f"--set-json=client.sourceCredentials={value}"
    )
    assert "- s3://team-a/=/etc/mooncake/credentials/0" in text
    assert "mountPath: /etc/mooncake/credentials/0" in text
    assert 'secretName: "team-a"' in text


def test_clients_accept_pushes_only_on_request() -> None:
    assert "push://" not in run("helm", "template", CHART)
    assert "- push://" in run(
        "helm", "template", CHART, "--set=client.acceptPushes=true"
    )


def test_null_values() -> None:
    values = "client.config=null,master.config=null,controller=null,csi=null,priorityClass=null"
    text = run("helm", "template", CHART, "--set", values)
    assert (
        "Cluster" not in re.findall(r"(?m)^kind: (Cluster)?", text)
        and "mooncake_kubernetes" not in text
    )


def render(*options: str) -> dict[str, dict]:
    """By kind and name."""
    items = yaml.safe_load_all(run("helm", "template", "m", CHART, *options))
    return {f"{i['kind']}/{i['metadata']['name']}": i for i in items if i}


@pytest.mark.parametrize(("service", "port"), [("m-node", 9300), ("m-hub", 9301)])
def test_local_services_are_in_the_nodes_certificate(service: str, port: int) -> None:
    objects = render("--set=hub.enabled=true")
    spec = objects[f"Service/{service}"]["spec"]
    assert (spec["internalTrafficPolicy"], spec["ports"][0]["port"]) == ("Local", port)
    (controller,) = objects["Deployment/m-controller"]["spec"]["template"]["spec"]["containers"]
    (hosts,) = (arg for arg in controller["args"] if arg.startswith("--hub-hosts="))
    assert f"{service}.default.svc" in hosts.split(",")


@pytest.mark.parametrize(
    ("setting", "priority_class"),
    [
        ("csi.enabled=true", "system-node-critical"),
        ("csi.enabled=false", "m.default"),
        ("client.priorityClassName=own", "own"),
        ("priorityClass.create=false", None),
    ],
)
def test_the_driver_outlives_engines(setting: str, priority_class: str | None) -> None:
    options = ("--namespace=default", f"--set={setting}")
    objects = render(*options, "--kube-version=1.34.0-gke.1")
    pod = objects["DaemonSet/m-client"]["spec"]["template"]
    assert pod["spec"].get("priorityClassName") == priority_class
    assert ("ResourceQuota/m-client" in objects) == (setting == "csi.enabled=true")
    assert "ResourceQuota/m-client" not in render(*options)
    stays = "cluster-autoscaler.kubernetes.io/enable-ds-eviction"
    assert pod["metadata"]["annotations"].get(stays) == (
        None if setting == "csi.enabled=false" else "false"
    )


@pytest.mark.parametrize("setting", ["pin=a", "model=a", "model=a,csi.enabled=false"])
def test_the_engine_allows_a_scale_down(setting: str) -> None:
    values = f"--set=engine.enabled=true,engine.container.image=x,engine.{setting}"
    pod = render(values)["Deployment/m-engine"]["spec"]["template"]
    key = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
    assert set(pod["metadata"]["annotations"][key].split(",")) == {
        volume["name"] for volume in pod["spec"]["volumes"] if "csi" not in volume
    }


def test_the_engine_rolls_out_on_a_full_gpu_pool() -> None:
    spec = render(
        "--set=engine.enabled=true,engine.container.image=x,engine.pin=a",
        "--set=engine.strategy.rollingUpdate.maxSurge=0,engine.runtimeClassName=nvidia",
    )["Deployment/m-engine"]["spec"]
    assert spec["strategy"] == {"rollingUpdate": {"maxSurge": 0}}
    assert spec["progressDeadlineSeconds"] == 3600
    assert spec["template"]["spec"]["runtimeClassName"] == "nvidia"


@pytest.mark.parametrize(
    ("options", "has_policy"),
    [
        ("--kube-version=1.30.0-gke.1", True),
        ("--kube-version=1.29.0", False),
        ("--api-versions=apps/v1/StatefulSet", False),
        ("--set=master.forceRestart=true", True),
        ("--set=master.rolloutPolicy=false", False),
        ("--set=controller.enabled=false", True),
        (f"--set={NAMESPACED}", False),
        (f"--set={NAMESPACED},master.rolloutPolicy=true", True),
    ],
)
def test_where_the_rollout_policy_is_created(options: str, has_policy: bool) -> None:
    kinds = [name for name in render(options) if "AdmissionPolicy" in name]
    assert len(kinds) == (2 if has_policy else 0)


def test_a_cluster_domain_may_end_with_a_dot() -> None:
    assert render("--set=clusterDomain=a.b.") == render("--set=clusterDomain=a.b")


@pytest.mark.parametrize(
    ("setting", "account", "is_created"),
    [
        ("serviceAccount=null", None, False),
        ("serviceAccountName=own", "own", False),
        ("serviceAccount.create=true", "m-client", True),
        ("serviceAccount.annotations.role=r", "m-client", True),
        ("serviceAccount.create=true,client.serviceAccountName=own", "own", True),
    ],
)
def test_clients_get_an_account_only_on_request(
    setting: str, account: str | None, is_created: bool
) -> None:
    objects = render("--set", f"client.{setting}")
    pod = objects["DaemonSet/m-client"]["spec"]["template"]["spec"]
    assert pod.get("serviceAccountName") == account
    binding = objects["ClusterRoleBinding/m-client.default"]
    assert binding["subjects"][0]["name"] == (account or "default")
    created = objects.get(f"ServiceAccount/{account}")
    assert (created is not None) == is_created
    if created and "annotations" in setting:
        assert created["metadata"]["annotations"] == {"role": "r"}


def test_client_placement() -> None:
    term = {"matchExpressions": [{"key": "gpu", "operator": "Exists"}]}
    required = {"nodeSelectorTerms": [term]}
    affinity = {
        "nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": required}
    }
    objects = render(
        f"--set-json=client.affinity={json.dumps(affinity)}",
        "--set=client.nodeSelector.pool=a",
    )
    pod = objects["DaemonSet/m-client"]["spec"]["template"]["spec"]
    assert pod["affinity"] == affinity
    assert {"operator": "Exists", "effect": "NoExecute"} in pod["tolerations"]
    assert pod["nodeSelector"] == {"pool": "a", "kubernetes.io/os": "linux"}


@pytest.mark.parametrize(
    ("kind", "component"), [("DaemonSet", "client"), ("Deployment", "engine")]
)
def test_selinux_options_change_only_their_pod(kind: str, component: str) -> None:
    engine = "--set=engine.enabled=true,engine.container.image=x,engine.pin=a"
    value = f"--set-json={component}.seLinuxOptions="
    expected = render(engine)
    assert "seLinuxOptions" not in str(expected)
    assert render(engine, value + "null") == expected

    options = {"type": "spc_t", "level": "s0:c1,c2"}
    pod = expected[f"{kind}/m-{component}"]["spec"]["template"]["spec"]
    pod.setdefault("securityContext", {})["seLinuxOptions"] = options
    assert render(engine, value + json.dumps(options)) == expected


def test_monitoring() -> None:
    assert "monitoring.coreos.com" not in run("helm", "template", CHART)
    values = "monitoring.enabled=true,monitoring.labels.release=prometheus"
    text = run("helm", "template", CHART, "--set", values)
    objects = [item for item in yaml.safe_load_all(text) if item]
    *monitors, rule = sorted(
        (item for item in objects if "monitoring" in item["apiVersion"]),
        key=lambda item: item["kind"],
    )
    assert rule["spec"] == yaml.safe_load(
        (REPO / "deploy/monitoring/alerts.yml").read_text()
    )
    pods = [
        item["spec"]["template"]
        for item in objects
        if "template" in item.get("spec", {})
    ]
    scraped = [
        container["name"]
        for monitor in monitors
        for pod in pods
        if monitor["spec"]["selector"]["matchLabels"].items()
        <= pod["metadata"]["labels"].items()
        for container in pod["spec"]["containers"]
        for port in container.get("ports", [])
        if port["name"] == monitor["spec"]["podMetricsEndpoints"][0]["port"]
    ]
    assert sorted(scraped) == ["client", "controller", "master", "volumes"]
    assert all(
        item["metadata"]["labels"]["release"] == "prometheus"
        for item in [*monitors, rule]
    )


def distribute(chart: Installation, name: str) -> Path:
    model = make_model(chart.dir / name)
    chart.ctl(
        "distribute",
        chart.offer(model, name),
        "--selector=pool=a",
        "--watch",
        f"--job-id={name}",
        f"--endpoint=https://mooncake-api.{DOMAIN}:9003",
    )
    assert_staged(model, (node.path(STORE) for node in chart.cluster.nodes.values()))
    return model


def test_chart(sandbox: Sandbox) -> None:
    run("helm", "lint", "--strict", CHART)
    chart = Installation(Cluster(sandbox), VALUES)
    chart.wait()
    masters, clients = chart.cluster.ready("master"), chart.cluster.ready("client")
    assert sorted(pod.node for pod in masters) == NODES
    assert_closed(f"{masters[0].ip}:9003", f"{clients[0].ip}:9300")
    assert all(pod.manifest["spec"]["priority"] > 0 for pod in masters + clients)
    assert all(pod.manifest["metadata"]["labels"]["team"] == "a" for pod in clients)
    for number, pod in enumerate(masters, 1):
        files = pod.exec("ls", "/etc/mooncake/tls")
        assert files.split() == [
            "ca.crt",
            f"master-{number}.crt",
            f"master-{number}.key",
        ]
    for pod in masters + clients:
        assert not pod.exec("find", "/run", "-name", "token"), (
            "it can call the Kubernetes API"
        )
    engine_and_hub(chart)
    audit_log(chart)
    full_restart(chart)
    disruption_budget(chart)
    rolling_upgrade_to_rdma(chart)
    replace_master(chart)
    second_release(chart)
    engine_with_a_pin(chart)
    replace_authority(chart)


def engine_and_hub(chart: Installation) -> None:
    cluster = chart.cluster
    (engine,) = cluster.of("engine")
    assert not engine.has("Ready"), "the engine started without its model"
    weights = distribute(chart, "first") / "model.safetensors"
    cluster.until(
        "the engine",
        lambda: (
            cluster.ready("engine") and "loaded" in run("kubectl", "logs", engine.name)
        ),
    )
    assert (
        engine.exec("sha256sum", "/model/loaded")[:64] == run("sha256sum", weights)[:64]
    )

    hub, path = f"mooncake-hub.{DOMAIN}", "first/resolve/main/model.safetensors"
    ip = dict(cluster.records())[hub]
    assert status(f"https://{ip}:9301/{path}") == 401
    (chart.dir / "ca.crt").write_text(chart.secret("mooncake-generated-node", "ca.crt"))
    token = chart.secret("mooncake-generated-admin-token", "token")
    run(
        *(
            "curl",
            "-fsS",
            "--cacert",
            "ca.crt",
            "--oauth2-bearer",
            token,
            "-o",
            "served",
        ),
        f"https://{hub}:9301/{path}",
        cwd=chart.dir,
    )
    run("cmp", chart.dir / "served", weights)


def audit_log(chart: Installation) -> None:
    (entry,) = (entry for entry in chart.audit_log() if entry["path"].endswith("/jobs"))
    assert (entry["result"], entry["role"], entry["target"]["job_id"]) == (
        "ok",
        "admin",
        "first",
    )


def full_restart(chart: Installation) -> None:
    cluster = chart.cluster
    old = set(cluster.pods().values())
    for component in "master", "client":
        for pod in cluster.of(component):
            cluster.kill(pod, component)
    run("kubectl", "delete", "pods", "--all", "--wait=false")
    cluster.until("new pods", lambda: old.isdisjoint(cluster.pods().values()))
    chart.wait()
    assert {pod.ip for pod in old}.isdisjoint(pod.ip for pod in cluster.pods().values())
    assert "completed" in chart.ctl("jobs", "get", "first")
    assert len(json.loads(chart.ctl("nodes", "--json"))["nodes"]) == 3
    distribute(chart, "after-restart")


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
    cluster.until("new pods", lambda: old.isdisjoint(cluster.pods().values()))
    chart.wait()
    for pod in cluster.ready("client"):
        process = pod.exec("cat", "/proc/1/status")
        assert "Uid:\t10001\t10001\t10001" in process
        assert "CapEff:\t0000000000004000" in process, "expected only CAP_IPC_LOCK"
    distribute(chart, "after-upgrade")


def replace_master(chart: Installation) -> None:
    cluster, name = chart.cluster, "mooncake-master-1"
    host = f"{name}.mooncake-master.{DOMAIN}"
    old = cluster.pods()[name]
    survivors = set(cluster.ready("master")) - {old}
    chart.upgrade("master.bootstrap=false,master.ids={1,4,3}")
    run("kubectl", "delete", f"pvc/data-{name}", f"pod/{name}", "--wait=false")
    cluster.until(
        "the new master",
        lambda: (
            (pod := cluster.pods().get(name)) not in (None, old)
            and f"{pod.ip} {host}" in cluster.sandbox.records.read_text()
            and status(f"https://{pod.ip}:9003/livez") == 200
        ),
    )
    chart.ctl("cluster", "replace", "2", f"{host}:50051")
    chart.wait()
    assert survivors < set(cluster.ready("master"))
    distribute(chart, "after-replacement")


def second_release(chart: Installation) -> None:
    """It gets a driver of its own, and leaves the first one's Pins alone."""
    values = "--set=master.nodeSelector.none=x,client.nodeSelector.none=x"
    command = ("helm", "upgrade", "--install", "second", CHART, values)
    drivers = {re.search(r"the driver (\S+)\.\n", run(*command))[1] for _ in range(2)}
    (driver,) = drivers - {DRIVER}
    apply(pin(NAMESPACE, "first", source="file:///models/first"))
    apply(pin(NAMESPACE, "second", source="file:///models/first", driver=driver))
    wait = ("kubectl", "wait", "--timeout=100s")
    run(*wait, "--for=condition=Ready", "pin/first")
    run(
        *wait, "--for=jsonpath={.status.conditions[0].reason}=Unavailable", "pin/second"
    )
    assert list(chart.pins()) == ["models.first"]


def engine_with_a_pin(chart: Installation) -> None:
    chart.upgrade("engine.model=,engine.pin=first")
    run("kubectl", "rollout", "status", "deployment/mooncake-engine")
    (engine,) = chart.cluster.ready("engine")
    assert not any("hostPath" in item for item in engine.manifest["spec"]["volumes"])
    engine.exec("test", "-s", "/model/current/model.safetensors")


def replace_authority(chart: Installation) -> None:
    def node_keys() -> list[str]:
        """The keys of the connected nodes. The command fails while the masters' files differ."""
        script = """mooncakectl certs list --json || echo '{"processes": []}'"""
        listed = run("kubectl", "exec", "mooncake-master-0", "--", "sh", "-c", script)
        processes = json.loads(listed)["processes"]
        return [p["key"] for p in processes if not p["process"].startswith("master ")]

    masters = chart.cluster.ready("master")
    old_authority = chart.secret("mooncake-generated-ca", "ca.crt")
    (old_key,) = set(node_keys())
    run("kubectl", "delete", "secret", "mooncake-generated-ca")
    chart.cluster.until(
        "the masters' new authority",
        lambda: all(
            pod.exec("cat", "/etc/mooncake/tls/ca.crt") != old_authority
            for pod in masters
        ),
    )
    # A node that gets its files before the leader loses its session, and a selector then leaves it out.
    chart.cluster.until(
        "the nodes' new sessions",
        lambda: sum(key != old_key for key in node_keys()) == len(NODES),
    )
    distribute(chart, "after-rotation")


def test_own_certificates(sandbox: Sandbox, release: Path) -> None:
    """Secrets as cert-manager writes them, created after the installation and then renewed."""
    secrets = {"masterTls": "master", "nodeTls": "node"}
    chart = Installation(Cluster(sandbox), {"client": CLIENT, "secrets": secrets})
    masters = " ".join(
        f"--master={n + 1}=mooncake-master-{n}.mooncake-master.{DOMAIN}"
        for n in range(3)
    )

    def issue(verb: str, lifetime: str) -> None:
        script = f"""mooncakectl certs {verb} pki {masters} '--node=*' --valid-for={lifetime}
            for name in master-1 master-2 master-3 node; do
                kubectl create secret generic $name --type=kubernetes.io/tls --dry-run=client -o yaml \\
                    --from-file=pki/ca.crt,tls.crt=pki/$name.crt,tls.key=pki/$name.key | kubectl apply -f -
            done"""
        chart.sh(script, release)

    def expiries() -> list[float]:
        ports = [(pod, 9003) for pod in chart.cluster.of("master")] + [
            (pod, 9300) for pod in chart.cluster.of("client")
        ]
        pages = (
            run("curl", "-fsSk", f"https://{pod.ip}:{port}/metrics")
            for pod, port in ports
        )
        return [
            float(re.search(r"(?m)^\w+_expiry_timestamp_seconds (.+)", page)[1])
            for page in pages
        ]

    issue("init", "1d")
    chart.wait()
    chart.cluster.until(
        "the controller", lambda: "kubernetes.io/os" in chart.nodes()["gpu-a"]["labels"]
    )
    assert re.findall(r"generated-(\S+)", run("kubectl", "get", "secrets")) == [
        "admin-token"
    ]
    before = max(expiries())
    issue("issue", "9d")
    chart.cluster.until("the new certificates", lambda: min(expiries()) > before)


def test_guide(sandbox: Sandbox, release: Path) -> None:
    """Types docs/kubernetes.md, with this test's namespace, image and source."""
    cluster = Cluster(sandbox)
    (sandbox.dir / "deploy").symlink_to(REPO / "deploy")
    client = {**CLIENT, "allowSource": ["/models"]}
    drill = {"enabled": True, "args": ["--duration", "2s", "--rounds", 2]}
    (sandbox.dir / "test.yaml").write_text(
        json.dumps({"client": client, "drill": drill})
    )
    model = make_model(sandbox.dir / "m")
    for node in cluster.nodes.values():
        shutil.copytree(model, node.path(SOURCE) / "team-a/m")
    run("kubectl", "label", "nodes", "gpu-a", "pool=h100")
    run("kubectl", "create", "namespace", "team-a")
    changes = {
        "create namespace mooncake": "create namespace unused",
        "-n mooncake": f"-n {NAMESPACE}",
        "namespace mooncake": f"namespace {NAMESPACE}",
        "mooncake.svc": f"{NAMESPACE}.svc",
        "REGISTRY/": "",
        "=TAG": f"={VERSION}",
        "-f values.yaml": "-f values.yaml -f test.yaml",
        "hf://distilbert/distilgpt2": "file:///models/team-a/m",
        "hf://distilbert/": "/models/team-a/",
    }
    # Nothing routes a Service here.
    hosts = (f"mooncake-master-{n}.mooncake-master.{DOMAIN}" for n in range(3))
    token = "kubectl get secret mooncake-generated-admin-token --template='{{.data.token | base64decode}}'"
    caller = (
        f"export MOONCAKE_ENDPOINTS={','.join(f'https://{host}:9003' for host in hosts)} "
        f"MOONCAKE_CA_FILE=ca.crt MOONCAKE_TOKEN=$({token})\n'{release}'/bin/"
    )
    reader = Reader(lambda _, script: ["env", "-C", sandbox.dir, "bash", "-ec", script])
    for example in examples("docs/kubernetes.md"):
        for old, new in changes.items():
            example.command = example.command.replace(old, new)
        if example.command.startswith("mooncakectl cluster drill"):
            example.command = f"{caller}{example.command.strip()} --yes"
        # test_adoption_backup_and_restore runs that one.
        if example.heading != "Restore":
            reader.run(example)
        if example.heading == "Test failover" and "helm" in example.command:
            assert run("kubectl", "logs", "job/mooncake-drill").count("took over") == 2
        elif example.heading == "Use a gated model":
            assert not cluster.of("drill"), "an installation started it"
    assert_staged(model, [cluster.nodes["gpu-a"].path(STORE)])
    assert (sandbox.dir / "backup.mcb").stat().st_size


def test_adoption_backup_and_restore(sandbox: Sandbox) -> None:
    cluster, values = Cluster(sandbox), {"client": CLIENT}
    text = run(
        "helm", "template", "mooncake", CHART, "-f", "-", input=json.dumps(values)
    )
    run("kubectl", "apply", "-f", "-", input=text)
    other = run("helm", "install", "other", CHART, "--dry-run=server")
    assert f"the driver {DRIVER}." not in other
    chart = Installation(
        cluster, values, CHART, "--take-ownership", "--force-conflicts"
    )
    assert f"the driver {DRIVER}." in chart.notes
    assert "CustomResourceDefinition" in run("helm", "get", "manifest", "mooncake")
    chart.wait()

    source = chart.offer(make_model(chart.dir / "m"), "m")
    chart.ctl("pin", "create", "saved", source, "--all", "--watch")
    backup = back_up(chart)
    chart.ctl("pin", "delete", "saved")
    apply(pin(NAMESPACE, "later", source=source))
    run("kubectl", "wait", "--for=condition=Ready", "--timeout=100s", "pin/later")
    restore(chart, backup)
    cluster.until(
        "both pins",
        lambda: (
            {name: (p["status"], p["nodes"]) for name, p in chart.pins().items()}
            == dict.fromkeys(["saved", "models.later"], ("ready", 3))
        ),
    )

    # A master is restored only once.
    run("kubectl", "delete", "pod/mooncake-master-1")
    chart.wait()

    crd, owner = "crd/pins.mooncake.distribution", "meta.helm.sh/release-name"
    run("kubectl", "annotate", "--overwrite", crd, f"{owner}=uninstalled")
    adopt = ("--set=controller.adoptCrd=true", "--take-ownership", "--force-conflicts")
    run("helm", "upgrade", "mooncake", CHART, "--reuse-values", *adopt)
    adopted = json.loads(run("kubectl", "get", crd, "-o=json"))
    assert adopted["metadata"]["annotations"][owner] == "mooncake"


def back_up(chart: Installation) -> Path:
    size = {"requests": {"storage": "1Gi"}}
    spec = {"accessModes": ["ReadWriteOnce"], "resources": size}
    claim = {"metadata": {"name": "backups"}, "spec": spec}
    chart.cluster.api(f"{CORE}/persistentvolumeclaims", "POST", claim)
    disk = chart.dir / chart.cluster.until(
        "the volume",
        lambda: run("kubectl", "get", "pvc/backups", "-o=jsonpath={.spec.volumeName}"),
    )
    expired, foreign = disk / "mooncake-2001-01-01T000000Z.mcb", disk / "by-hand.mcb"
    for file in expired, foreign:
        file.touch()
        os.utime(file, (0, 0))
    chart.upgrade("backup.enabled=true,backup.claimName=backups")
    run("kubectl", "create", "job", "now", "--from=cronjob/mooncake-backup")
    run("kubectl", "wait", "--for=condition=Complete", "--timeout=100s", "job/now")
    assert foreign.exists() and not expired.exists()
    return max(disk.glob("mooncake-*.mcb"))


def restore(chart: Installation, backup: Path) -> None:
    """With the commands of the manual."""
    manual = (REPO / "docs/kubernetes.md").read_text()
    script = manual.split("### Restore")[1].split("```")[1].removeprefix("sh")
    script = script.replace("-n mooncake", f"-n {NAMESPACE}")
    script = script.replace("backup.mcb", str(backup))
    started = int(time.time())
    run("bash", "-ec", script, cwd=REPO)
    chart.wait()
    assert chart.get("cluster", "status")["recovery_epoch"] >= started
