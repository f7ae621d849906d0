"""Upgrades, rollbacks and restarts never stop a master that the cluster cannot spare."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from installation import CHART, CLIENT, NAMESPACED, Installation
from kube import Cluster, Pod
from sandbox import VERSION, WORK, Sandbox, run

MASTERS = "statefulset/mooncake-master"
UPGRADE = ("helm", "upgrade", "mooncake", CHART, "--reuse-values")
DENIAL = "cannot spare mooncake-master-2 while 2 of 3 masters are ready"
# The StatefulSet's backoff starts at 5 ms and doubles, so it is 10 seconds after this many denials.
DENIALS = 12


@contextmanager
def without_first_master(chart: Installation) -> Iterator[None]:
    cluster = chart.cluster
    node = cluster.pods()["mooncake-master-0"].node
    run("kubectl", "cordon", node)
    run("kubectl", "delete", "pod/mooncake-master-0")
    cluster.until("two masters", lambda: len(cluster.ready("master")) == 2)
    yield
    run("kubectl", "uncordon", node)


@contextmanager
def others_keep_serving(chart: Installation) -> Iterator[None]:
    survivors = chart.cluster.of("master")[1:]
    yield
    assert chart.cluster.ready("master") == survivors
    survivors[0].exec("mooncakectl", "token", "list")


@contextmanager
def waits_for_first_master(chart: Installation) -> Iterator[None]:
    """The body begins a rollout, which must wait for the master and then finish by itself."""
    cluster = chart.cluster

    def denials() -> int:
        return cluster.sandbox.log("kube-controllers").count(DENIAL)

    with without_first_master(chart), others_keep_serving(chart):
        old, before = cluster.ready("master"), denials()
        yield
        cluster.until("the denials", lambda: denials() >= before + DENIALS)
    await_rollout(chart, old)


def await_rollout(chart: Installation, old: list[Pod]) -> None:
    """Waits until the old masters are replaced, and checks that two keep running meanwhile."""

    def is_complete() -> bool:
        pods = chart.cluster.of("master")
        running = [
            pod
            for pod in pods
            if pod.manifest["status"]["phase"] == "Running"
            and "deletionTimestamp" not in pod.manifest["metadata"]
        ]
        assert len(running) >= 2, f"only {running} is running"
        revisions = {
            pod.manifest["metadata"]["labels"]["controller-revision-hash"]
            for pod in pods
        }
        return len(running) == 3 and len(revisions) == 1 and set(old).isdisjoint(pods)

    chart.cluster.until("the rollout", is_complete)
    await_masters(chart)


def await_masters(chart: Installation) -> None:
    chart.wait()
    run("kubectl", "rollout", "status", MASTERS)


def annotations(chart: Installation) -> list[str | None]:
    """The annotation `change` of each master."""
    pods = chart.cluster.of("master")
    return [pod.manifest["metadata"]["annotations"].get("change") for pod in pods]


def assert_refused(*command: str | Path) -> None:
    history = run("helm", "history", "mooncake")
    refusal = run(*command, fails=True)
    assert "Repair mooncake-master-0" in refusal
    assert "master.forceRestart=true" in refusal
    assert run("helm", "history", "mooncake") == history


def forced_restart(chart: Installation, *upgrade: str | Path) -> None:
    """Needs the first master to be down."""
    last = chart.cluster.ready("master")[-1]
    run(*upgrade, "--set=master.forceRestart=true")
    chart.cluster.until("its restart", lambda: last not in chart.cluster.of("master"))
    run(*upgrade, "--set=master.forceRestart=false")


def way_back_from_a_bad_image(chart: Installation, *upgrade: str | Path) -> None:
    cluster = chart.cluster
    others = cluster.ready("master")[:2]
    run(*upgrade, "--set=image.tag=missing,image.pullPolicy=Never")
    cluster.until("its restart", lambda: cluster.ready("master") == others)
    run(*upgrade, f"--set=image.tag={VERSION},image.pullPolicy=IfNotPresent")
    await_masters(chart)
    assert cluster.ready("master")[:2] == others


def test_rollouts_wait_for_a_missing_master(sandbox: Sandbox) -> None:
    chart = Installation(Cluster(sandbox), {"client": CLIENT})
    await_masters(chart)

    old = chart.cluster.ready("master")
    chart.upgrade("master.podAnnotations.change=ordinary")
    await_rollout(chart, old)
    assert annotations(chart) == ["ordinary"] * 3

    with waits_for_first_master(chart):
        chart.upgrade("master.podAnnotations.change=waiting")
    assert annotations(chart) == ["waiting"] * 3
    assert DENIAL in run("kubectl", "events", f"--for={MASTERS}")

    with waits_for_first_master(chart):
        run("helm", "rollback", "mooncake")
    assert annotations(chart) == ["ordinary"] * 3

    with waits_for_first_master(chart):
        run("kubectl", "rollout", "restart", MASTERS)


def test_the_policy_allows_deliberate_stops(sandbox: Sandbox) -> None:
    cluster, values = Cluster(sandbox), {"client": CLIENT}
    chart = Installation(cluster, values)
    await_masters(chart)
    way_back_from_a_bad_image(chart, *UPGRADE)

    with without_first_master(chart):
        chart.upgrade("master.podAnnotations.change=forced")
        cluster.until("a denial", lambda: DENIAL in sandbox.log("kube-controllers"))
        forced_restart(chart, *UPGRADE)
    await_masters(chart)

    run("kubectl", "scale", MASTERS, "--replicas=0")
    cluster.until("no masters", lambda: not cluster.of("master"))
    run("kubectl", "scale", MASTERS, "--replicas=3")
    await_masters(chart)

    assert "[ValidatingAdmissionPolicyBinding]" in run("helm", "uninstall", "mooncake")
    cluster.until("no pods", lambda: not cluster.pods())
    chart = Installation(cluster, values)
    await_masters(chart)
    with waits_for_first_master(chart):
        chart.upgrade("master.podAnnotations.change=reinstalled")


def test_a_single_master_restarts(sandbox: Sandbox) -> None:
    cluster = Cluster(sandbox)
    chart = Installation(cluster, {"client": CLIENT, "master": {"ids": [1]}})
    old = cluster.until("the master", lambda: cluster.ready("master"))
    chart.upgrade("master.podAnnotations.change=single")
    cluster.until("a new master", lambda: cluster.ready("master") not in ([], old))


def test_helm_refuses_without_the_policy(sandbox: Sandbox, release: Path) -> None:
    """The user has rights only in the release's namespace."""
    cluster = Cluster(sandbox)
    run("kubectl", "create", "rolebinding", "dev", "--clusterrole=admin", "--user=dev")
    user = "--kube-as-user=dev"
    chart = Installation(
        cluster, {"client": CLIENT}, CHART, user, f"--set={NAMESPACED}"
    )
    chart.sh(chart.notes.split("\n\n")[1], release)
    await_masters(chart)
    upgrade = (*UPGRADE, user)
    way_back_from_a_bad_image(chart, *upgrade)

    with without_first_master(chart):
        change = "--set=master.podAnnotations.change=forced"
        with others_keep_serving(chart):
            assert_refused(*upgrade, change)
            run(*upgrade, "--set=master.serviceAnnotations.restarts=nothing")
            # The first steps of a volume's replacement and of a restore.
            for setting in "bootstrap=false,master.ids={4,2,3}", "restoreEpoch=1":
                run(*upgrade, "--dry-run=server", f"--set=master.{setting}")
        forced_restart(chart, *upgrade, change)
    await_masters(chart)


def test_upgrade_from_the_previous_release(sandbox: Sandbox) -> None:
    values = {"image": {"tag": "previous"}, "client": CLIENT}
    previous = WORK / "previous/deploy/helm/mooncake"
    chart = Installation(Cluster(sandbox), values, previous)
    await_masters(chart)
    chart.ctl("token", "create", "before", "--role=operate")
    upgrade = (*UPGRADE, f"--set=image.tag={VERSION}")

    old = chart.cluster.ready("master")
    run(*upgrade)
    await_rollout(chart, old)
    assert "before" in chart.ctl("token", "list")
    with waits_for_first_master(chart):
        chart.upgrade("master.podAnnotations.change=guarded")
