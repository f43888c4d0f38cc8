"""Scenarios in which a release loses its quorum, or starts with volumes that it did not write."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import images
from cluster import STATE
from commands import CHART, ROOT, Failure, expect, run, wait_for
from release import Release, delete_pods, get, kubectl

# The last release, and its binary from `just previous-release`.
PREVIOUS_COMMIT = "ab67ac3"
PREVIOUS_BINARY = ROOT / "target/programs/pontoon-previous"


def lose_volumes(*pods: str) -> None:
    """Simulates failed machines, whose pods cannot wait for each other."""
    kubectl("delete", "persistentvolumeclaim", *(f"data-{pod}" for pod in pods), "--wait=false")
    delete_pods(pods, "--grace-period=1")


def await_log(pod: str, pattern: str) -> str:
    """Waits until the pod has logged a match, and returns it."""
    found: list[str] = []

    def check() -> None:
        found[:] = re.findall(pattern, kubectl("logs", pod))
        if not found:
            raise Failure(f"{pod} has not logged {pattern}")

    wait_for(f"{pod} to log {pattern}", check)
    return found[-1]


def expect_no_ready_pod(release: Release) -> None:
    for name, pod in release.pods().items():
        expect(any(status["ready"] for status in pod["status"].get("containerStatuses", [])), False, f"{name} is ready")


def recover_as_advised(release: Release, pod: str) -> None:
    value = await_log(pod, r"set the chart value recover=(\S+)")
    expect_no_ready_pod(release)
    release.upgrade({"recover": value})
    delete_pods(release.pods(), "--ignore-not-found")
    release.wait_until_healthy()


def volume_of(pod: str) -> Path:
    volume = get("persistentvolumeclaim", f"data-{pod}")["spec"]["volumeName"]
    return Path(get("persistentvolume", volume)["spec"]["local"]["path"])


def kept_volumes_survive_the_loss_of_the_last_voter() -> None:
    release = Release("pontoon-shrunk", {})
    release.wait_until_healthy()
    release.pontoon("put", "key", "kept")
    release.upgrade({"voters": 1})
    release.wait_until_healthy()

    first = release.voters()[0]
    lose_volumes(first)
    await_log(first, f"the volume of {release.name}-[12] may hold data")
    expect_no_ready_pod(release)
    release.upgrade({"voters": 3})
    recover_as_advised(release, first)
    release.expect_value("key", "kept")
    release.uninstall()

    # Without its volumes, the release starts afresh.
    kubectl("delete", "persistentvolumeclaim", f"--selector=app.kubernetes.io/instance={release.name}")
    release.upgrade({"voters": 1})
    release.wait_until_healthy()
    release.expect_value("key", "")
    release.uninstall()


def lost_majority_is_recovered_once() -> None:
    release = Release("pontoon-recovered", {"readReplicas": 1})
    release.wait_until_healthy()
    release.pontoon("put", "key", "kept")
    release.expect_value("key", "kept")
    lose_volumes(*release.voters()[:2])
    recover_as_advised(release, release.voters()[0])
    release.expect_value("key", "kept")

    # The value stays set during a restart of the whole store.
    release.pontoon("put", "key", "newer")
    annotations = get("persistentvolumeclaim", f"data-{release.name}-0")["metadata"]["annotations"]
    release.upgrade({"voters": 0, "readReplicas": 0})
    release.wait_until_healthy()
    release.upgrade({"voters": 3})
    release.wait_until_healthy()
    release.expect_value("key", "newer")
    cluster = re.findall(r'"cluster_id":(\d+)', release.pontoon("get", "key", "--write-out=json"))[0]
    expect(f"{int(cluster):x}", annotations["pontoon/cluster-id"], "the cluster, and the record on the claim")
    release.uninstall()


def clone_waits_until_it_is_adopted() -> None:
    original = Release("pontoon-original", {"voters": 1})
    clone = Release("pontoon-clone", {"voters": 1})
    for release in [original, clone]:
        release.wait_until_healthy()
    original.pontoon("put", "key", "original")
    for release in [original, clone]:
        release.upgrade({"voters": 0})
    for release in [original, clone]:
        release.wait_until_healthy()
    source, target = (volume_of(f"{release.name}-0") / "data" for release in [original, clone])
    shutil.rmtree(target)
    run("cp", "-a", source, target)

    original.upgrade({"voters": 1})
    clone.upgrade({"voters": 3})
    await_log(clone.voters()[0], "this volume belongs to another release")
    recover_as_advised(clone, clone.voters()[0])
    clone.expect_value("key", "original")
    clone.pontoon("put", "key", "clone")
    original.wait_until_healthy()
    original.expect_value("key", "original")
    for release in [original, clone]:
        release.uninstall()


def release_of_the_previous_chart_upgrades() -> None:
    images.load(PREVIOUS_BINARY, ["pontoon"], ["pontoon:previous"])
    run("git", "-C", ROOT, "archive", f"--output={STATE / 'previous.tar'}", "--prefix=previous/", PREVIOUS_COMMIT, "deploy")
    run("tar", "-C", STATE, "-xf", STATE / "previous.tar")
    values = {"image": {"tag": "previous"}, "readReplicas": 1}
    release = Release("pontoon-upgraded", values, chart=STATE / "previous/deploy/helm/pontoon")
    release.wait_until_healthy()
    release.pontoon("put", "key", "kept")

    release.chart = CHART
    release.upgrade({"image": {"tag": "a"}}, "--reuse-values")
    release.wait_until_healthy()
    release.expect_value("key", "kept")
    claim = f"data-{release.name}-0"
    wait_for("the record", lambda: "pontoon/cluster-id" in get("persistentvolumeclaim", claim)["metadata"]["annotations"])
    release.uninstall()
