"""The load of `control_plane.py`: simulated kubelets, Deployments and large objects."""

from __future__ import annotations

import base64
import itertools
import random
import time
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from lib.common.clusters import Failed
from lib.control_plane.processes import Https, in_background, wait_for

RENEWAL_S = 10
NAMESPACES = [f"team-{number}" for number in range(10)]
DEPLOYMENTS = ["web", "worker"]
LEASES = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases"
WIDGETS = "/apis/load.test/v1/namespaces/default/widgets"


def now(fraction: str = "") -> str:
    return time.strftime(f"%Y-%m-%dT%H:%M:%S{fraction}Z", time.gmtime())


def condition(kind: str) -> dict[str, str]:
    return {"type": kind, "status": "True", "lastTransitionTime": now()}


def noise(seed: object, size: int) -> str:
    return base64.b64encode(random.Random(str(seed)).randbytes(size)).decode()


def send(api: Https, method: str, path: str, body: object = None) -> None:
    """Retries as Kubernetes' clients do. A retry may find that an earlier attempt has succeeded."""
    for _ in range(120):
        status, text = api.call(method, path, body)
        if 200 <= status < 300 or status in (404, 409):
            return
        time.sleep(1)
    raise Failed(f"{method} {path}: {status} {text}")


class Kubelets:
    """Registers nodes and renews their Leases. Reports their pods as running, and completes the deletions."""

    def __init__(self, api: Https, nodes: int) -> None:
        self.api = api
        self.nodes = nodes
        self.pod_phases: dict[str, str] = {}
        self.slowest_renewal_s = 0.0

    def start(self) -> None:
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(self.register, range(self.nodes)))
        in_background(self.renew_leases)
        in_background(self.run_pods)

    def register(self, number: int) -> None:
        name = f"node-{number}"
        size = {"cpu": "16", "memory": "64Gi", "pods": "110"}
        images = [{"names": [f"localhost/image-{n}@sha256:{noise(n, 48)}"], "sizeBytes": n} for n in range(40)]
        status = {"capacity": size, "allocatable": size, "images": images, "conditions": [condition("Ready")]}
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
        send(self.api, "POST", "/api/v1/nodes", {"metadata": metadata, "status": status})
        lease = {"holderIdentity": name, "leaseDurationSeconds": 4 * RENEWAL_S}
        send(self.api, "POST", LEASES, {"metadata": {"name": name}, "spec": lease})

    def renew_leases(self) -> None:
        """Each node also posts its status with every tenth renewal."""
        pool = ThreadPoolExecutor(24)
        pending: dict[int, Future[None]] = {}
        for tick in itertools.count():
            turn, number = divmod(tick, self.nodes)
            if number not in pending or pending[number].done():
                pending[number] = pool.submit(self.renew, f"node-{number}", (turn + number) % 10 == 0)
            time.sleep(RENEWAL_S / self.nodes)

    def renew(self, node: str, with_status: bool) -> None:
        began = time.monotonic()
        send(self.api, "PATCH", f"{LEASES}/{node}", {"spec": {"renewTime": now(".000000")}})
        self.slowest_renewal_s = max(self.slowest_renewal_s, time.monotonic() - began)
        if with_status:
            ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": now()}
            send(self.api, "PATCH", f"/api/v1/nodes/{node}/status", {"status": {"conditions": [ready]}})

    def run_pods(self) -> None:
        pool = ThreadPoolExecutor(8)
        started: set[str] = set()
        deleted: set[str] = set()
        version = ""
        while True:
            for event in self.api.watch(f"/api/v1/pods?watch&allowWatchBookmarks=true&resourceVersion={version}"):
                if event["type"] == "ERROR":
                    version = ""
                    self.pod_phases.clear()
                    break
                pod = event["object"]
                metadata = pod["metadata"]
                version, uid = metadata["resourceVersion"], metadata.get("uid")
                if event["type"] == "DELETED":
                    self.pod_phases.pop(uid, None)
                elif event["type"] != "BOOKMARK":
                    self.pod_phases[uid] = pod["status"]["phase"]
                    path = f"/api/v1/namespaces/{metadata['namespace']}/pods/{metadata['name']}"
                    if "deletionTimestamp" in metadata and uid not in deleted:
                        deleted.add(uid)
                        pool.submit(send, self.api, "DELETE", f"{path}?gracePeriodSeconds=0")
                    elif pod["spec"].get("nodeName") and uid not in started:
                        started.add(uid)
                        pool.submit(self.start_pod, path, metadata, len(started))
            time.sleep(1)

    def start_pod(self, path: str, metadata: dict[str, Any], number: int) -> None:
        container = {"name": "app", "ready": True, "restartCount": 0, "image": "localhost/app", "imageID": "app"}
        status = {
            "phase": "Running",
            "podIP": f"10.244.{number // 250 % 256}.{number % 250 + 1}",
            "conditions": [condition(kind) for kind in ("PodScheduled", "Initialized", "ContainersReady", "Ready")],
            "containerStatuses": [{**container, "state": {"running": {"startedAt": now()}}}],
        }
        send(self.api, "PATCH", f"{path}/status", {"status": status})
        event = {
            "metadata": {"generateName": metadata["name"] + "."},
            "involvedObject": {"kind": "Pod", **{field: metadata[field] for field in ("namespace", "name", "uid")}},
            "reason": "Started",
            "message": "Started container app",
            "type": "Normal",
        }
        self.api.call("POST", f"/api/v1/namespaces/{metadata['namespace']}/events", event)


class Applications:
    """The objects that a cluster's users write."""

    def __init__(self, kubelets: Kubelets) -> None:
        self.api = kubelets.api
        self.kubelets = kubelets
        self.replicas: dict[str, int] = {}
        self.generation = 0

    def create(self) -> None:
        for namespace in NAMESPACES:
            self.create_namespace(namespace)
        self.define_widgets()

    def create_namespace(self, namespace: str) -> None:
        send(self.api, "POST", "/api/v1/namespaces", {"metadata": {"name": namespace}})
        env = [{"name": f"SETTING_{n}", "value": noise(n, 24)} for n in range(15)]
        container = {"name": "app", "image": "localhost/app", "env": env, "resources": {"requests": {"cpu": "100m"}}}
        for name in DEPLOYMENTS:
            template = {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}}
            spec = {"replicas": 0, "selector": {"matchLabels": {"app": name}}, "template": template}
            path = f"/apis/apps/v1/namespaces/{namespace}/deployments"
            send(self.api, "POST", path, {"metadata": {"name": name}, "spec": spec})
        service = {"metadata": {"name": "web"}, "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}}
        send(self.api, "POST", f"/api/v1/namespaces/{namespace}/services", service)

    def define_widgets(self) -> None:
        """The definition has about 500 KiB, as those of large operators do."""
        fields = {f"field{n}": {"type": "string", "description": noise(n, 750)} for n in range(500)}
        schema = {"type": "object", "properties": {"report": {"type": "string"}, **fields}}
        spec = {
            "group": "load.test",
            "scope": "Namespaced",
            "names": {"plural": "widgets", "kind": "Widget"},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": {"openAPIV3Schema": schema}}],
        }
        path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
        send(self.api, "POST", path, {"metadata": {"name": "widgets.load.test"}, "spec": spec})
        self.api.get(WIDGETS)

    def scale(self, namespaces: list[str], replicas: int) -> None:
        """Scales one Deployment at a time, so that a small machine keeps up."""
        for namespace, name in itertools.product(namespaces, DEPLOYMENTS):
            path = f"/apis/apps/v1/namespaces/{namespace}/deployments/{name}/scale"
            self.replicas[path] = replicas
            send(self.api, "PATCH", path, {"spec": {"replicas": replicas}})
            wait_for(f"the pods of {namespace}/{name}", self.are_running)

    def are_running(self) -> bool:
        return list(self.kubelets.pod_phases.values()) == ["Running"] * sum(self.replicas.values())

    def write_large_objects(self, secrets: int) -> None:
        """Creates or rewrites Secrets of 400 KiB, and five times as many custom resources of 40 KiB."""

        def write(path: str, number: int, body: dict[str, object]) -> None:
            if self.generation:
                send(self.api, "PATCH", f"{path}/large-{number}", body)
            else:
                send(self.api, "POST", path, {"metadata": {"name": f"large-{number}"}, **body})

        def secret(number: int) -> None:
            data = {"release": noise((self.generation, number), 400 << 10)}
            write("/api/v1/namespaces/default/secrets", number, {"data": data})

        def widget(number: int) -> None:
            report = noise((self.generation, number), 30 << 10)
            write(WIDGETS, number, {"apiVersion": "load.test/v1", "kind": "Widget", "report": report})

        with ThreadPoolExecutor(4) as pool:
            list(pool.map(secret, range(secrets)))
            list(pool.map(widget, range(5 * secrets)))
        self.generation += 1
