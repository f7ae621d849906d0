"""A Kubernetes cluster with real kubelets. The sandbox's DNS server stands in for cluster DNS, and by default for kube-proxy."""

import json
import os
import secrets
import ssl
import threading
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from sandbox import GATEWAY, TIMEOUT, Host, Sandbox, main_pid, run, status, until

SERVER = f"https://{GATEWAY}"
# The address of the Service `kubernetes`.
SERVICE_IP = "10.78.0.1"
NAMESPACE = "models"
CORE = f"/api/v1/namespaces/{NAMESPACE}"
NODES = ["gpu-a", "gpu-b", "gpu-c"]
CONTROLLERS = (
    "statefulset,daemonset,deployment,replicaset,endpointslice,disruption,serviceaccount,persistentvolume-binder,"
    "pvc-protection,root-ca-cert-publisher,clusterrole-aggregation,garbagecollector,namespace,podgc,job,cronjob"
)
# Logs what the chart's service accounts change.
AUDIT_POLICY = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "omitStages": ["RequestReceived"],
    "rules": [
        {
            "level": "Metadata",
            "userGroups": [f"system:serviceaccounts:{NAMESPACE}"],
            "verbs": ["create", "update", "patch", "delete"],
        }
    ],
}


@dataclass(frozen=True, order=True)
class Pod:
    """A pod as it was when it was listed. A pod that was created again under its name is not equal to it."""

    name: str
    uid: str
    manifest: dict = field(compare=False, repr=False)

    @property
    def node(self) -> str:
        return self.manifest["spec"]["nodeName"]

    @property
    def ip(self) -> str | None:
        return self.manifest["status"].get("podIP")

    @property
    def containers(self) -> list[dict]:
        return self.manifest["status"].get("containerStatuses", [])

    def has(self, condition: str) -> bool:
        return "deletionTimestamp" not in self.manifest["metadata"] and any(
            (item["type"], item["status"]) == (condition, "True")
            for item in self.manifest["status"].get("conditions", [])
        )

    def exec(self, *command: str) -> str:
        namespace = self.manifest["metadata"]["namespace"]
        return run("kubectl", "exec", "-n", namespace, self.name, "--", *command)

    def accepts_exec(self) -> bool:
        with suppress(AssertionError):
            return self.exec("true") == ""
        return False


class Node:
    def __init__(self, sandbox: Sandbox, name: str, number: int) -> None:
        host, subnet = Host(), f"10.76.{number}.0/24"
        self.dir = sandbox.dir / name
        run("ip", "route", "replace", subnet, "via", host.ip)
        run(*host.enter, "ip", "route", "add", "default", "via", GATEWAY)
        self.process = sandbox.spawn(
            name,
            *host.enter,
            *("unshare", "--mount", "--pid", "--uts", "--ipc"),
            *("--fork", "--kill-child", "--mount-proc"),
            *(Path(__file__).with_name("node.sh"), name, host.ip, subnet, GATEWAY),
            self.dir,
        )

    def path(self, path: str) -> Path:
        """Where the test finds a path below the node's /var/lib."""
        return self.dir / "lib" / Path(path).relative_to("/var/lib")

    def run(self, *command: str) -> str:
        target = f"--target={main_pid(self.process)}"
        return run("nsenter", target, "--mount", "--pid", *command)

    def mounts(self) -> list[str]:
        return self.run("cat", "/proc/1/mountinfo").splitlines()

    def restart_kubelet(self) -> None:
        self.run("sh", "-c", 'kill -KILL "$(cat /run/kubelet.pid)"')


class Cluster:
    def __init__(self, sandbox: Sandbox) -> None:
        self.sandbox = sandbox
        self.token = secrets.token_hex()
        # Deliberate kills, by pod and container.
        self.kills: dict[tuple[str, str], int] = {}
        # The cluster IPs of the Services that kube-proxy routes, by name.
        self.routed: dict[str, str] = {}
        self.start_control_plane()
        # This network namespace routes between the nodes' pods, and has no route out.
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        self.nodes = {name: Node(sandbox, name, n) for n, name in enumerate(NODES)}
        self.api("/api/v1/namespaces", "POST", {"metadata": {"name": NAMESPACE}})
        for name in "disk-1", "disk-2", "disk-3", "disk-4":
            # fsGroup does not apply to hostPath volumes.
            (sandbox.dir / name).mkdir()
            os.chown(sandbox.dir / name, 10001, 10001)
            spec = {
                "capacity": {"storage": "10Gi"},
                "accessModes": ["ReadWriteOnce"],
                "hostPath": {"path": str(sandbox.dir / name)},
            }
            self.api(
                "/api/v1/persistentvolumes",
                "POST",
                {"metadata": {"name": name}, "spec": spec},
            )
        self.until(
            "the nodes", lambda: len(self.api("/api/v1/nodes")["items"]) == len(NODES)
        )
        device = {"status": {"capacity": {"rdma/hca_shared_devices_a": "1"}}}
        for name in NODES:
            self.api(f"/api/v1/nodes/{name}/status", "PATCH", device)
        threading.Thread(target=self.serve_dns, daemon=True).start()

    def start_control_plane(self) -> None:
        directory, spawn = self.sandbox.dir, self.sandbox.spawn
        key, certificate = directory / "accounts.key", directory / "apiserver.crt"
        run("openssl", "genrsa", "-out", key)
        (directory / "tokens.csv").write_text(f"{self.token},test,1,system:masters\n")
        (directory / "audit.json").write_text(json.dumps(AUDIT_POLICY))
        run("ip", "addr", "replace", f"{SERVICE_IP}/32", "dev", "br0")
        spawn("etcd", "etcd", f"--data-dir=/run/etcd-{self.token}")
        spawn(
            "kube-apiserver",
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            f"--advertise-address={GATEWAY}",
            f"--cert-dir={directory}",
            "--secure-port=443",
            "--authorization-mode=RBAC",
            "--allow-privileged",
            f"--audit-policy-file={directory}/audit.json",
            f"--audit-log-path={directory}/audit",
            f"--token-auth-file={directory}/tokens.csv",
            f"--service-account-issuer={SERVER}",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
            "--service-cluster-ip-range=10.78.0.0/24",
            "--disable-admission-plugins=TaintNodesByCondition",
            "--kubelet-preferred-address-types=InternalIP",
        )
        until("the API server", lambda: status(f"{SERVER}/readyz", self.token) == 200)
        self.tls = ssl.create_default_context(cafile=certificate)
        config = directory / "kubeconfig"
        os.environ["KUBECONFIG"] = str(config)
        for arguments in (
            [
                "set-cluster",
                "test",
                f"--server={SERVER}",
                f"--certificate-authority={certificate}",
            ],
            ["set-credentials", "test", f"--token={self.token}"],
            [
                "set-context",
                "test",
                "--cluster=test",
                "--user=test",
                f"--namespace={NAMESPACE}",
            ],
            ["use-context", "test"],
        ):
            run("kubectl", "config", *arguments)
        common = [f"--kubeconfig={config}", "--leader-elect=false", "--secure-port=0"]
        spawn("kube-scheduler", "kube-scheduler", *common)
        spawn(
            "kube-controllers",
            "kube-controller-manager",
            *common,
            f"--controllers={CONTROLLERS}",
            "--use-service-account-credentials",
            f"--root-ca-file={certificate}",
            f"--flex-volume-plugin-dir={directory}/plugins",
        )

    def api(self, path: str, method: str = "GET", body: dict | None = None) -> dict:
        kind = "strategic-merge-patch+json" if method == "PATCH" else "json"
        headers = {
            "Authorization": f"Bearer {self.token}",
            "Content-Type": f"application/{kind}",
        }
        request = urllib.request.Request(
            SERVER + path,
            json.dumps(body).encode() if body else None,
            headers,
            method=method,
        )
        with urllib.request.urlopen(
            request, timeout=TIMEOUT, context=self.tls
        ) as response:
            return json.load(response)

    def route(self, service: str) -> None:
        """Starts kube-proxy on every node, and resolves this Service to its cluster IP."""
        for name, node in self.nodes.items():
            self.sandbox.spawn(
                f"kube-proxy-{name}",
                *("nsenter", f"--target={main_pid(node.process)}"),
                *("--mount", "--pid", "--net", "--uts"),
                "kube-proxy",
                f"--kubeconfig={os.environ['KUBECONFIG']}",
                # The defaults would change settings of the whole machine.
                "--conntrack-max-per-core=0",
                "--oom-score-adj=0",
            )
        spec = self.api(f"{CORE}/services/{service}")["spec"]
        self.routed[service] = spec["clusterIP"]

    def records(self) -> Iterator[tuple[str, str]]:
        """DNS records of the ready endpoints. A Service is headless unless it is routed."""
        for item in self.api(
            f"/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices"
        )["items"]:
            service = item["metadata"]["labels"]["kubernetes.io/service-name"]
            name = f"{service}.{NAMESPACE}.svc.cluster.local"
            if service in self.routed:
                yield name, self.routed[service]
                continue
            for endpoint in item["endpoints"] or []:
                if endpoint["conditions"]["ready"]:
                    yield name, endpoint["addresses"][0]
                    if "hostname" in endpoint:
                        yield f"{endpoint['hostname']}.{name}", endpoint["addresses"][0]

    def serve_dns(self) -> None:
        while not self.sandbox.closed.wait(0.5):
            with suppress(OSError):
                self.sandbox.publish(self.records())

    def writes(self, leases: bool = False) -> list[str]:
        """What the chart's pods have changed through the API: either leases, or all else."""
        lines = (self.sandbox.dir / "audit").read_text().splitlines()
        return [line for line in lines if ('"resource":"leases"' in line) == leases]

    def pods(self, namespace: str = NAMESPACE) -> dict[str, Pod]:
        items = self.api(f"/api/v1/namespaces/{namespace}/pods")["items"]
        pods = (Pod(i["metadata"]["name"], i["metadata"]["uid"], i) for i in items)
        return {pod.name: pod for pod in pods}

    def of(self, component: str) -> list[Pod]:
        return sorted(p for p in self.pods().values() if f"-{component}-" in p.name)

    def ready(self, component: str) -> list[Pod]:
        return [pod for pod in self.of(component) if pod.has("Ready")]

    def kill(self, pod: Pod, name: str, signal: str = "KILL") -> None:
        (container,) = (c for c in pod.containers if c["name"] == name)
        self.nodes[pod.node].run(
            *("ctr", "--namespace=k8s.io", "tasks", "kill", f"--signal={signal}"),
            container["containerID"].removeprefix("containerd://"),
        )
        if signal == "KILL":
            self.kills[pod.uid, name] = container["restartCount"] + 1

    def has_restarted(self) -> bool:
        """Whether every container that was killed runs again."""
        return all(
            c["restartCount"] == self.kills.get((pod.uid, c["name"]), 0)
            and "running" in c["state"]
            for pod in self.pods().values()
            for c in pod.containers
        )

    def assert_no_crash(self) -> None:
        for name, node in self.nodes.items():
            assert node.process.poll() is None, f"{name} stopped"
        for pod in self.pods().values():
            for c in (
                []
                if "deletionTimestamp" in pod.manifest["metadata"]
                else pod.containers
            ):
                assert c["restartCount"] <= self.kills.get((pod.uid, c["name"]), 0), (
                    run("kubectl", "logs", "--previous", pod.name, c["name"])
                )

    def until(self, what: str, condition: Callable[[], Any]) -> Any:
        try:
            return until(
                what, lambda: self.assert_no_crash() or condition(), 2 * TIMEOUT
            )
        except AssertionError:
            print(run("kubectl", "get", "pods,events", "--all-namespaces"))
            raise
