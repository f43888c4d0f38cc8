"""A Helm release of the chart in the test cluster."""

from __future__ import annotations

import json
from collections.abc import Collection
from pathlib import Path
from typing import Any

from cluster import API_SERVER_ENV, LOGS
from commands import CHART, Failure, expect, run, wait_for

NAMESPACE = "stores"
# Many pods must fit on one small node, and rolling updates proceed as fast as readiness allows. The CPU request
# is also a pod's scheduling weight, so a smaller one would starve it while the test runs kubectl.
TEST_VALUES = {
    "image": {"tag": "a"},
    "extraEnv": API_SERVER_ENV,
    "resources": {"requests": {"cpu": "50m", "memory": "64Mi"}},
    "minReadySeconds": 0,
}


def kubectl(*arguments: str, stdin: str = "") -> str:
    return run("kubectl", "--namespace", NAMESPACE, *arguments, stdin=stdin)


def get(*arguments: str) -> Any:
    return json.loads(kubectl("get", *arguments, "--output=json"))


def delete_pods(names: Collection[str], *flags: str) -> None:
    """Returns when the pods are gone, even if a StatefulSet has already replaced them."""

    def is_terminating(pod: Any) -> bool:
        return pod["metadata"]["name"] in names and "deletionTimestamp" in pod["metadata"]

    # kubectl 1.34 can mistake the replacement for the deleted pod, and wait forever (kubernetes/kubernetes#135562).
    kubectl("delete", "pod", *names, "--wait=false", *flags)
    wait_for(f"{', '.join(names)} to stop", lambda: not any(map(is_terminating, get("pods")["items"])))


def create_namespace() -> None:
    run("kubectl", "create", "namespace", NAMESPACE)
    for mode in ["enforce", "warn"]:
        run("kubectl", "label", "namespace", NAMESPACE, f"pod-security.kubernetes.io/{mode}=restricted")


def save_diagnostics() -> None:
    """Saves the pods' logs and the events, which would vanish with the cluster."""
    (LOGS / "objects.txt").write_text(kubectl("get", "statefulsets,pods,persistentvolumeclaims,events", "-o", "wide"))
    run("cp", "-r", "/var/log/pods", LOGS)


class Release:
    """`name` must contain "pontoon", so that it is also the name of the voters' StatefulSet."""

    def __init__(
        self, name: str, values: dict[str, Any], client_flags: tuple[str, ...] = (), chart: Path = CHART
    ) -> None:
        self.name = name
        self.chart = chart
        self.values: dict[str, Any] = {"voters": 3, "readReplicas": 0, **TEST_VALUES}
        self.client_flags = client_flags
        self.upgrade(values)

    def upgrade(self, values: dict[str, Any], *flags: str) -> None:
        """Replaces top-level values, and returns without waiting for the pods."""
        self.values.update(values)
        command = ["helm", "upgrade", "--install", "--namespace", NAMESPACE, self.name, str(self.chart), "--values=-"]
        run(*command, *flags, stdin=json.dumps(self.values))

    def uninstall(self) -> None:
        run("helm", "uninstall", "--namespace", NAMESPACE, self.name)
        wait_for(f"the pods of {self.name} to stop", lambda: not self.pods())

    def voters(self) -> list[str]:
        return [f"{self.name}-{ordinal}" for ordinal in range(self.values["voters"])]

    def replicas(self) -> list[str]:
        return [f"{self.name}-replica-{ordinal}" for ordinal in range(self.values["readReplicas"])]

    def pods(self, component: str = "member") -> dict[str, Any]:
        selector = f"app.kubernetes.io/instance={self.name},app.kubernetes.io/component={component}"
        return {pod["metadata"]["name"]: pod for pod in get("pods", "--selector", selector)["items"]}

    def pod_ids(self) -> dict[str, str]:
        return {name: pod["metadata"]["uid"] for name, pod in self.pods().items()}

    def address(self, suffix: str = "") -> str:
        """Returns the IP address of a Service."""
        return str(get("service", self.name + suffix)["spec"]["clusterIP"])

    def pontoon(self, *arguments: str, pod: str = "") -> str:
        """Runs a client command in a pod, against the pod's own member."""
        return kubectl("exec", pod or f"{self.name}-0", "--", "pontoon", *self.client_flags, *arguments)

    def expect_value(self, key: str, value: str) -> None:
        for pod in self.voters() + self.replicas():
            expect(self.pontoon("get", key, "--print-value-only", pod=pod).strip(), value, f"{key} on {pod}")

    def check_pods(self) -> None:
        pods = self.pods()
        expect(sorted(pods), sorted(self.voters() + self.replicas()), "pods")
        for name, pod in pods.items():
            if "deletionTimestamp" in pod["metadata"]:
                raise Failure(f"{name} is terminating")
            expect(pod["spec"]["containers"][0]["image"], f"pontoon:{self.values['image']['tag']}", f"{name}'s image")
            if not any(status["ready"] for status in pod["status"].get("containerStatuses", [])):
                raise Failure(f"{name} is not ready")

    def check_members(self) -> None:
        members = json.loads(self.pontoon("member", "list", "--write-out=json"))["members"]
        found = sorted((member.get("name", ""), member.get("isLearner", False)) for member in members)
        expected = [(name, False) for name in self.voters()] + [(name, True) for name in self.replicas()]
        expect(found, sorted(expected), "members, and whether they are non-voting")

    def wait_until_healthy(self) -> None:
        """Waits until exactly the expected pods are ready and up to date, and are exactly the members."""

        def check() -> None:
            self.check_pods()
            if self.voters():
                self.check_members()

        wait_for(f"{self.name} to be healthy", check)
