"""The Helm chart on a test cluster, and the objects that its users write."""

import json
import shutil
from pathlib import Path

from kube import NAMESPACE, NODES, Cluster, Pod
from sandbox import REPO, VERSION, run

CHART = REPO / "deploy/helm/mooncake"
IMAGE = f"mooncake-distribution:{VERSION}"
DRIVER = "mooncake.distribution"
STORE, SOURCE = "/var/lib/mooncake-models", "/var/lib/source"
DOMAIN = f"{NAMESPACE}.svc.cluster.local"
IDLE = "trap exit TERM; sleep infinity & wait"
# With these settings, the chart creates nothing outside its namespace.
NAMESPACED = "controller.enabled=false,csi.enabled=false,priorityClass.create=false"
# Nodes read sources from /models. The test machine's disk may be nearly full.
CLIENT = {
    "allowSource": ["/models"],
    "config": {"min_free": 0},
    "extraVolumes": [
        {"name": "source", "hostPath": {"path": SOURCE, "type": "DirectoryOrCreate"}}
    ],
    "extraVolumeMounts": [{"name": "source", "mountPath": "/models"}],
}


def apply(manifest: dict) -> None:
    run("kubectl", "apply", "-f", "-", input=json.dumps(manifest))


def pin(namespace: str, name: str, **spec: object) -> dict:
    return {
        "apiVersion": f"{DRIVER}/v1",
        "kind": "Pin",
        "metadata": {"namespace": namespace, "name": name},
        "spec": spec,
    }


def engine(
    namespace: str, name: str, node: str, attributes: dict, read_only: bool = True
) -> dict:
    """A pod that meets the Pod Security level `restricted`, with a volume at /model."""
    volume = {"driver": DRIVER, "readOnly": read_only, "volumeAttributes": attributes}
    container = {
        "name": "engine",
        "image": IMAGE,
        "command": ["sh", "-c", IDLE],
        "volumeMounts": [{"name": "model", "mountPath": "/model"}],
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "capabilities": {"drop": ["ALL"]},
        },
    }
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"namespace": namespace, "name": name},
        "spec": {
            "nodeName": node,
            "containers": [container],
            "volumes": [{"name": "model", "csi": volume}],
            "securityContext": {
                "runAsNonRoot": True,
                "runAsUser": 2000,
                "fsGroup": 2000,
                "seccompProfile": {"type": "RuntimeDefault"},
            },
        },
    }


class Installation:
    def __init__(
        self, cluster: Cluster, values: dict, chart: Path = CHART, *options: str
    ) -> None:
        self.cluster, self.dir = cluster, cluster.sandbox.dir
        command = ("helm", "install", "mooncake", chart, *options, "-f", "-")
        self.notes = run(*command, input=json.dumps(values)).split("NOTES:")[1]

    def sh(self, script: str, release: Path) -> None:
        run("bash", "-ec", f'PATH="$0/bin:$PATH"\n{script}', release, cwd=self.dir)

    def wait(self) -> None:
        ready = self.cluster.ready
        self.cluster.until(
            "all pods",
            lambda: (
                len(ready("master")) == len(ready("client")) == len(NODES)
                and self.cluster.sandbox.records.read_text().count("mooncake-api") == 3
            ),
        )

    def upgrade(self, settings: str) -> None:
        run("helm", "upgrade", "mooncake", CHART, "--reuse-values", "--set", settings)

    def ctl(self, *arguments: str, fails: bool = False) -> str:
        command = ("kubectl", "exec", "mooncake-master-0", "--", "mooncakectl")
        return run(*command, *arguments, fails=fails)

    def get(self, *arguments: str) -> dict:
        return json.loads(self.ctl(*arguments, "--json"))

    def pins(self) -> dict[str, dict]:
        return {item["name"]: item for item in self.get("pin", "list")["pins"]}

    def nodes(self) -> dict[str, dict]:
        nodes = self.get("nodes")["nodes"]
        return {node["node_id"].split(":")[0]: node for node in nodes}

    def offer(self, model: Path, path: str) -> str:
        """Copies the model to every node's source directory, and returns its URL."""
        for node in self.cluster.nodes.values():
            shutil.copytree(model, node.path(SOURCE) / path)
        return f"file:///models/{path}"

    def secret(self, name: str, key: str) -> str:
        template = f'{{{{index .data "{key}" | base64decode}}}}'
        return run("kubectl", "get", "secret", name, f"--template={template}")

    def leader(self) -> Pod:
        leader = self.get("cluster", "status")["leader_id"]
        return self.cluster.pods()[f"mooncake-master-{leader - 1}"]

    def controller(self) -> Pod:
        """The one that holds the lease."""
        path = "--output=jsonpath={.spec.holderIdentity}"
        return self.cluster.pods()[
            run("kubectl", "get", "lease/mooncake-controller", path)
        ]

    def audit_log(self) -> list[dict]:
        logs = (run("kubectl", "logs", pod.name) for pod in self.cluster.of("master"))
        lines = (line for log in logs for line in log.splitlines())
        return [json.loads(line) for line in lines if line.startswith("{")]
