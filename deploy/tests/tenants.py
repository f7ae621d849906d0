"""An installation as a platform team runs it for its tenants."""

from pathlib import Path

from installation import CLIENT, DRIVER, STORE, Installation, apply, pin
from kube import Cluster
from sandbox import Sandbox, make_model, run

TEAM, OTHER = "team", "other"
VALUES = {
    "client": {**CLIENT, "config": {"min_free": 0, "evict": True}},
    "master": {"config": {"node_grace_s": 5}},
    "controller": {"sources": [{"namespaces": [TEAM], "allow": ["/models/team/"]}]},
}


class Platform(Installation):
    """An installation with two restricted namespaces, and two nodes in pool h100."""

    def __init__(self, sandbox: Sandbox) -> None:
        super().__init__(Cluster(sandbox), VALUES)
        self.until = self.cluster.until
        for name in TEAM, OTHER:
            run("kubectl", "create", "namespace", name)
            run(
                "kubectl",
                "label",
                "namespace",
                name,
                "pod-security.kubernetes.io/enforce=restricted",
            )
        run(
            "kubectl",
            "label",
            "nodes",
            "gpu-a",
            "gpu-b",
            "pool=h100",
            "topology.kubernetes.io/zone=z1",
        )
        self.wait()

    def model(self, name: str) -> tuple[Path, str]:
        model = make_model(self.dir / name)
        return model, self.offer(model, f"team/{name}")

    def pin(self, name: str, source: str, **spec: object) -> None:
        apply(
            pin(
                TEAM,
                name,
                source=source,
                **(spec or {"nodeSelector": {"pool": "h100"}}),
            )
        )

    def wait_pin(self, name: str, reason: str = "Staged", namespace: str = TEAM) -> str:
        """Returns the message once the status of the latest spec has this reason."""

        def message() -> str | None:
            item = self.cluster.api(
                f"/apis/{DRIVER}/v1/namespaces/{namespace}/pins/{name}"
            )
            wanted = ("Ready", reason, item["metadata"]["generation"])
            for c in item.get("status", {}).get("conditions", []):
                if (c["type"], c["reason"], c["observedGeneration"]) == wanted:
                    return c["message"]
            return None

        return self.until(f"Pin {name} is {reason}", message)

    def wait_event(self, name: str, text: str) -> None:
        path = f"/api/v1/events?fieldSelector=involvedObject.name={name}"
        self.until(
            f"an event about {name} with {text!r}",
            lambda: any(
                text in f"{e['reason']} {e['message']}"
                for e in self.cluster.api(path)["items"]
            ),
        )

    def assert_reads(self, name: str, model: Path) -> None:
        self.until(f"pod {name}", lambda: self.cluster.pods(TEAM)[name].has("Ready"))
        script = "find . -type f | sort | xargs sha256sum"
        found = self.cluster.pods(TEAM)[name].exec("sh", "-c", f"cd /model; {script}")
        assert found == run("sh", "-c", script, cwd=model)

    def delete(self, *objects: str) -> None:
        run("kubectl", "delete", "-n", TEAM, "--wait=false", *objects)

    def delete_model(self, name: str, scope: str) -> None:
        revision = self.get("models", "get", name)["model_ref"]["revision"]
        self.ctl("models", "delete", f"{name}@{revision}", scope, "--yes")

    def driver_log(self) -> str:
        """On gpu-a. Read from the disk, because the kubelet may be down."""
        pod = next(pod for pod in self.cluster.of("client") if pod.node == "gpu-a")
        logs = self.cluster.nodes["gpu-a"].dir.glob(f"log/pods/*{pod.uid}/volumes/*")
        return "".join(log.read_text() for log in logs)

    def labeled(self, name: str) -> list[str]:
        nodes = self.cluster.api(
            f"/api/v1/nodes?labelSelector={DRIVER}/{TEAM}.{name}=ready"
        )
        return [node["metadata"]["name"] for node in nodes["items"]]

    def leftovers(self) -> list[object]:
        nodes = self.cluster.nodes.values()
        labels = (
            key
            for node in self.cluster.api("/api/v1/nodes")["items"]
            for key in node["metadata"]["labels"]
        )
        return [
            *self.cluster.api(f"/apis/{DRIVER}/v1/pins")["items"],
            *self.cluster.pods(TEAM),
            *(key for key in labels if key.startswith(DRIVER)),
            *(
                line
                for node in nodes
                for line in node.mounts()
                if "kubernetes.io~csi" in line
            ),
            *(
                lease
                for node in nodes
                for lease in node.path(STORE).glob(".mooncake/leases/*")
                # A node keeps these for 10 minutes after a sidecar's last report.
                if not lease.name.startswith("engine.")
            ),
            *(link for node in nodes for link in node.path(STORE).glob("pins/*")),
        ]

    def assert_clean(self) -> None:
        self.until("nothing to be left", lambda: not self.leftovers())
        assert not self.pins()
