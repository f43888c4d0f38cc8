"""The Helm chart on three nodes, through a drain and the crash of all machines."""

from __future__ import annotations

import json
import subprocess
import time

from commands import CHART, Failure, create, expect, run, wait_for
from kubeadm import balancer, install
from kubeadm.client import Client, get
from kubeadm.control_plane import expect_store
from kubeadm.guide import VERSION
from kubeadm.machines import GATEWAY, LOGS, MACHINES, STATE, Machine, on_each
from kubeadm.namespace import local_volume

PODS = [f"pontoon-{ordinal}" for ordinal in range(3)]
# The time that the members may need once DNS has their new addresses.
ELECTION_SECONDS = 30


def start_dns() -> None:
    """CoreDNS runs outside the cluster, without a cache. There is no kube-proxy."""
    source = f"kubernetes cluster.local {{\n kubeconfig {install.KUBECONFIG} kubernetes-admin@kubernetes\n }}"
    (STATE / "Corefile").write_text(f".:53 {{\n bind {GATEWAY}\n {source}\n}}\n")
    with (LOGS / "coredns.log").open("w") as log:
        subprocess.Popen(["coredns", "-conf", STATE / "Corefile"], stdout=log, stderr=log)


def pontoon(pod: str, *arguments: str) -> str:
    return run("kubectl", "exec", pod, "--", "pontoon", *arguments).strip()


def expect_value(value: str) -> None:
    for pod in PODS:
        wait_for(f"a read on {pod}", lambda: pontoon(pod, "get", "key"))
        expect(pontoon(pod, "get", "key", "--print-value-only"), value, f"the value on {pod}")


def accepts_a_write(pod: str) -> bool:
    try:
        return pontoon(pod, "put", "elected", "yes", "--command-timeout=1s") == "OK"
    except Failure:
        return False


def published_addresses() -> set[str]:
    slices = get("endpointslices", "--selector=kubernetes.io/service-name=pontoon-peers")["items"]
    return {endpoint["addresses"][0] for one in slices for endpoint in one.get("endpoints") or []}


def drain_a_node(_: Client) -> None:
    start_dns()
    create(*(local_volume(machine, "chart") for machine in MACHINES))
    api_server = {"KUBERNETES_SERVICE_HOST": GATEWAY, "KUBERNETES_SERVICE_PORT": str(balancer.PORT)}
    values = {
        "antiAffinity": "required",
        "persistence": {"storageClass": "chart"},
        "resources": {"requests": {"cpu": "50m", "memory": "64Mi"}},
        "extraEnv": [{"name": name, "value": value} for name, value in api_server.items()],
    }
    run("helm", "install", "pontoon", CHART, "--wait", "--timeout=5m", "--values=-", stdin=json.dumps(values))
    expect(len({get("pod", pod)["spec"]["nodeName"] for pod in PODS}), 3, "the number of nodes with a voter")
    pontoon(PODS[0], "put", "key", "before the drain")
    drain = ["kubectl", "drain", "--pod-selector=app.kubernetes.io/instance=pontoon"]
    run(*drain, "cp2", "--timeout=3m")
    try:
        run(*drain, "cp3", "--timeout=10s")
    except Failure as failure:
        expect("disruption budget" in str(failure), True, f"the budget has stopped the drain ({failure})")
    else:
        raise Failure("the disruption budget allowed the eviction of a second voter")
    run("kubectl", "uncordon", "cp2", "cp3")
    run("kubectl", "rollout", "status", "statefulset/pontoon", "--timeout=5m")
    expect_value("before the drain")


def crash_all_machines(client: Client) -> None:
    """The pods get new addresses. They cannot reach each other until the controller manager has published those."""
    pontoon(PODS[0], "put", "key", "before the crash")
    old_addresses = published_addresses()
    on_each(Machine.crash)
    on_each(Machine.boot)
    booted = time.monotonic()

    def report(event: str) -> None:
        print(f"  {time.monotonic() - booted:.0f} s after the boot: {event}", flush=True)

    client.wait_for_progress()
    report("the API server accepted a write")
    wait_for("two new addresses", lambda: len(published_addresses() - old_addresses) >= 2, 400)
    report("a majority of the pods' new addresses was published")
    wait_for("a leader", lambda: any(map(accepts_a_write, PODS)), ELECTION_SECONDS)
    report("the chart's cluster accepted a write")
    expect_value("before the crash")
    expect_store(VERSION)
