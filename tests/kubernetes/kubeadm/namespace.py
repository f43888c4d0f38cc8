"""Deletes a namespace, compacts the store, and restores the namespace by the guide."""

from __future__ import annotations

from typing import Any

from commands import create, expect, run, wait_for
from kubeadm.client import Client, get
from kubeadm.control_plane import start_archiver, wait_until_archived
from kubeadm.guide import Section, pontoon
from kubeadm.machines import FIRST, PAUSE_IMAGE, Machine

PASSWORD = "made-up-password"
RESOURCES = "deploy,rs,sts,controllerrevisions,pods,svc,endpointslices,secrets,cm,sa,pvc,rolebindings,widgets"


def resource(api_version: str, kind: str, name: str, **fields: Any) -> dict[str, Any]:
    return {"apiVersion": api_version, "kind": kind, "metadata": {"name": name}, **fields}


def local_volume(machine: Machine, storage_class: str) -> dict[str, Any]:
    """A PersistentVolume that is retained."""
    path = f"/var/lib/{storage_class}"
    machine.run("mkdir", "-p", path)
    on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [machine.name]}]}
    spec = {
        "storageClassName": storage_class,
        "capacity": {"storage": "10Gi"},
        "accessModes": ["ReadWriteOnce"],
        "local": {"path": path},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
    }
    return resource("v1", "PersistentVolume", f"{storage_class}-{machine.name}", spec=spec)


def workload(kind: str, name: str, replicas: int, container: dict[str, Any], **spec: Any) -> dict[str, Any]:
    containers = [{"name": name, "image": PAUSE_IMAGE, **container}]
    labels = {"app": name}
    template = {"metadata": {"labels": labels}, "spec": {"containers": containers, "terminationGracePeriodSeconds": 1}}
    spec |= {"replicas": replicas, "selector": {"matchLabels": labels}, "template": template}
    return resource("apps/v1", kind, name, spec=spec)


def create_shop() -> None:
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    definition = {
        "group": "example.com",
        "scope": "Namespaced",
        "names": {"plural": "widgets", "kind": "Widget"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    create(
        resource("v1", "Namespace", "shop"),
        resource("apiextensions.k8s.io/v1", "CustomResourceDefinition", "widgets.example.com", spec=definition),
        resource("rbac.authorization.k8s.io/v1", "ClusterRole", "shopper"),
        local_volume(FIRST, "shop"),
    )
    wait_for("the definition of widgets", lambda: get("widgets"))
    claim = {"storageClassName": "shop", "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    mounts = {"volumeMounts": [{"name": "data", "mountPath": "/data"}]}
    role = {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "shopper"}
    objects = [
        resource("v1", "Secret", "db", stringData={"password": PASSWORD}),
        resource("v1", "ConfigMap", "settings", data={"colour": "blue"}),
        resource("v1", "Service", "web", spec={"type": "NodePort", "selector": {"app": "web"}, "ports": [{"port": 80}]}),
        resource("example.com/v1", "Widget", "first", size=3),
        resource("rbac.authorization.k8s.io/v1", "RoleBinding", "shoppers", roleRef=role),
        workload("Deployment", "web", 2, {"envFrom": [{"secretRef": {"name": "db"}}, {"configMapRef": {"name": "settings"}}]}),
        workload("StatefulSet", "db", 1, mounts, volumeClaimTemplates=[{"metadata": {"name": "data"}, "spec": claim}]),
    ]
    for one in objects:
        one["metadata"]["namespace"] = "shop"
    create(*objects)


def objects() -> set[tuple[str, str, str]]:
    items = [get("namespace", "shop"), *get("-n", "shop", RESOURCES)["items"]]
    return {(item["kind"], item["metadata"]["name"], item["metadata"]["uid"]) for item in items}


def expect_running_pods() -> None:
    """A restored pod has its old status, so only a command shows that its container runs."""
    pods = get("-n", "shop", "pods")["items"]
    expect(len(pods), 3, "the number of pods")
    for pod in pods:
        run("kubectl", "-n", "shop", "exec", pod["metadata"]["name"], "--", "sleep", "0")
        expect([one["ready"] for one in pod["status"].get("containerStatuses", [])], [True], "the ready containers")


def volume_phase() -> str:
    return str(get("persistentvolume", f"shop-{FIRST.name}")["status"]["phase"])


def restore_a_deleted_namespace(_: Client) -> None:
    start_archiver()
    create_shop()
    wait_for("the pods", expect_running_pods, 300)
    before = objects()
    address = get("-n", "shop", "service", "web")["spec"]["clusterIP"]
    run("kubectl", "delete", "namespace", "shop", "--timeout=5m")
    run("kubectl", "delete", "clusterrole", "shopper")
    create(resource("v1", "ConfigMap", "shop", data={"written": "after the deletion"}))
    other = get("configmap", "shop")
    wait_for("the release of the volume", lambda: volume_phase() == "Released")

    summary = pontoon("history", "/registry/", "--prefix", "--summary", "--deletes")
    expect([line for line in summary.splitlines() if "/shop/" in line], [], "the rows of single objects")
    history = pontoon("history", "/registry/secrets/shop/", "--prefix")
    expect(PASSWORD in history, False, "the history shows the password")
    pontoon("compaction", str(wait_until_archived()))

    section = Section("Restore a deleted namespace")
    plan = section.on_one()
    gone = [line.split()[1:3] for line in plan.splitlines() if line.startswith("gone")]
    expect(gone, [["ClusterRole", "shopper"]], "the objects that are gone")
    section.on_all()
    section.on_one()
    section.on_all()

    # The volume is bound again by the controller manager, which has then seen the restored objects.
    wait_for("the volume", lambda: volume_phase() == "Bound", 300)
    wait_for("the pods", expect_running_pods, 300)
    # The garbage collector is running once it has deleted the dependent of a missing owner.
    orphan = resource("v1", "ConfigMap", "orphan")
    owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": "missing", "uid": "0"}
    orphan["metadata"] |= {"namespace": "shop", "ownerReferences": [owner]}
    create(orphan)
    run("kubectl", "-n", "shop", "wait", "--for=delete", "configmap/orphan", "--timeout=3m")
    expect(objects() ^ before, set(), "the objects that differ")
    expect(get("configmap", "shop"), other, "the ConfigMap in another namespace")
    expect(get("ipaddress", address)["spec"]["parentRef"]["name"], "web", "the holder of the cluster IP")
