"""The processes of a control plane: three members, an API server, a controller manager and a scheduler."""

from __future__ import annotations

import contextlib
import http.client
import json
import secrets
import ssl
import subprocess
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, TypeVar

from lib.common import processes
from lib.common.clusters import Cluster, Failed
from lib.common.limits import volume
from lib.common.security import Security

API_SERVER = "127.0.0.1:6443"
MEMBERS = 3
KUBEADM_FLAGS = [
    "--snapshot-count=10000",
    "--experimental-initial-corrupt-check=true",
    "--experimental-watch-progress-notify-interval=5s",
]
NETWORK_ERRORS = (OSError, http.client.HTTPException)

T = TypeVar("T")


def wait_for(what: str, result: Callable[[], T | None]) -> T:
    deadline = time.monotonic() + 300
    while not (found := result()):
        if time.monotonic() > deadline:
            raise Failed(f"timed out waiting for {what}")
        time.sleep(0.5)
    return found


def in_background(work: Callable[..., object], *arguments: object) -> None:
    threading.Thread(target=work, args=arguments, daemon=True).start()


def metric_sum(text: str, prefix: str) -> float:
    """The sum of all samples that start with `prefix`."""
    return sum(float(line.rpartition(" ")[2]) for line in text.splitlines() if line.startswith(prefix))


class Https:
    """A client of one server, with a connection for each thread."""

    def __init__(self, address: str, directory: Path, token: str = "") -> None:
        self.address = address
        self.tls = ssl.create_default_context(cafile=directory / "ca.crt")
        self.tls.load_cert_chain(directory / "tls.crt", directory / "tls.key")
        self.headers = {"Authorization": f"Bearer {token}"} if token else {}
        self.local = threading.local()

    def connect(self) -> http.client.HTTPSConnection:
        # The API server times out a request after 60 s, and sends a watch a bookmark every 60 s.
        return http.client.HTTPSConnection(self.address, context=self.tls, timeout=120)

    def call(self, method: str, path: str, body: object = None) -> tuple[int, str]:
        """Returns the status, which is 0 after a network error, and the body."""
        if not hasattr(self.local, "connection"):
            self.local.connection = self.connect()
        connection = self.local.connection
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        try:
            connection.request(method, path, body and json.dumps(body), {**self.headers, "Content-Type": kind})
            response = connection.getresponse()
            return response.status, response.read().decode()
        except NETWORK_ERRORS:
            connection.close()
            return 0, ""

    def get(self, path: str) -> str:
        """Retries until the request succeeds."""

        def attempt() -> str | None:
            status, text = self.call("GET", path)
            return text if status == 200 else None

        return wait_for(self.address + path, attempt)

    def watch(self, path: str) -> Iterator[Any]:
        with contextlib.closing(self.connect()) as connection, contextlib.suppress(ValueError, *NETWORK_ERRORS):
            connection.request("GET", path, None, self.headers)
            response = connection.getresponse()
            if response.status == 200:
                yield from map(json.loads, response)


class Store:
    """Members with mutual TLS. Each has a disk image of its own, whose device counts the member's writes."""

    def __init__(self, stack: contextlib.ExitStack, command: list[str], directory: Path) -> None:
        data = [volume(stack, directory / f"disk{number}", 4096) for number in range(MEMBERS)]
        arguments = command + Security(directory).server_flags + KUBEADM_FLAGS
        self.cluster = Cluster("store", "", arguments, directory, MEMBERS, "https", 2 << 30, data)
        stack.callback(self.cluster.kill)
        self.members = [Https(url.removeprefix("https://"), directory) for url in self.cluster.endpoints.split(",")]
        self.killed_cpu_s = 0.0
        self.peak_rss = 0
        for number in range(MEMBERS):
            in_background(self.probe, number)

    def probe(self, number: int) -> None:
        """Acts as the readiness probe of a member's kubelet, and samples the member's memory."""
        while True:
            self.members[number].call("GET", "/readyz")
            with contextlib.suppress(OSError, LookupError):
                self.peak_rss = max(self.peak_rss, processes.memory(self.cluster.processes[number].pid)["VmRSS"])
            time.sleep(1)

    def metric(self, name: str) -> list[float]:
        return [metric_sum(member.get("/metrics"), name + " ") for member in self.members]

    def leader(self) -> int:
        def leaders() -> list[int]:
            return [number for number, is_leader in enumerate(self.metric("etcd_server_is_leader")) if is_leader]

        return wait_for("a leader", leaders)[0]

    def kill(self, number: int) -> None:
        self.killed_cpu_s += processes.cpu_s(self.cluster.processes[number].pid)
        self.cluster.kill_one(number)

    def revision(self) -> int:
        return int(min(self.metric("etcd_debugging_mvcc_current_revision")))

    def counters(self) -> dict[str, float]:
        """Totals of all members since the start."""
        disks: Counter[str] = Counter()
        for data in self.cluster.data:
            device = subprocess.check_output(["findmnt", "-no", "MAJ:MIN", data.parent], text=True).strip()
            fields = Path(f"/sys/dev/block/{device}/stat").read_text().split()
            disks.update(sectors=int(fields[6]), flushes=int(fields[15]))
        return {
            "writes": self.revision(),
            "cpu_s": self.killed_cpu_s + sum(processes.cpu_s(process.pid) for process in self.cluster.processes),
            "written_mib": disks["sectors"] * 512 / processes.MIB,
            "flushes": disks["flushes"],
        }

    def hashes_agree(self) -> bool:
        """May also be false because a compaction intervened."""
        request = {"revision": self.revision()}
        responses = [member.call("POST", "/v3/maintenance/hashkv", request) for member in self.members]
        if any(status != 200 for status, _ in responses):
            return False
        return len({json.loads(text)["hash"] for _, text in responses}) == 1


class ControlPlane:
    """Kubernetes without kubelets. Its processes are killed when this one exits."""

    def __init__(self, store: Store, directory: Path) -> None:
        self.store = store
        self.directory = directory
        self.signing_key = directory / "service-accounts.key"
        self.controller_exits = 0
        token = secrets.token_hex()
        self.api = Https(API_SERVER, directory, token)
        self.write_credentials(token)
        self.start_api_server()

    def start_controllers(self) -> None:
        manager_flags = [
            "--node-monitor-grace-period=5m",
            "--use-service-account-credentials",
            f"--root-ca-file={self.directory}/ca.crt",
            f"--flex-volume-plugin-dir={self.directory}/plugins",
            f"--service-account-private-key-file={self.signing_key}",
        ]
        in_background(self.run_controller, "kube-controller-manager", *manager_flags)
        in_background(self.run_controller, "kube-scheduler")
        self.api.get("/api/v1/namespaces/default/serviceaccounts/default")

    def write_credentials(self, token: str) -> None:
        server = {"server": f"https://{API_SERVER}", "certificate-authority": f"{self.directory}/ca.crt"}
        kubeconfig = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "bench", "cluster": server}],
            "users": [{"name": "bench", "user": {"token": token}}],
            "contexts": [{"name": "bench", "context": {"cluster": "bench", "user": "bench"}}],
            "current-context": "bench",
        }
        (self.directory / "kubeconfig").write_text(json.dumps(kubeconfig))
        (self.directory / "tokens.csv").write_text(f"{token},bench,bench,system:masters\n")
        subprocess.run(["openssl", "genrsa", "-out", self.signing_key, "2048"], check=True)

    def start_api_server(self) -> None:
        certificate, key = self.directory / "tls.crt", self.directory / "tls.key"
        command = [
            "kube-apiserver",
            *("--bind-address=127.0.0.1", "--advertise-address=127.0.0.1", "--endpoint-reconciler-type=none"),
            *(f"--etcd-servers={self.store.cluster.endpoints}", f"--etcd-cafile={self.directory}/ca.crt"),
            *(f"--etcd-certfile={certificate}", f"--etcd-keyfile={key}"),
            *(f"--tls-cert-file={certificate}", f"--tls-private-key-file={key}"),
            f"--service-account-key-file={self.signing_key}",
            f"--service-account-signing-key-file={self.signing_key}",
            *(f"--service-account-issuer=https://{API_SERVER}", "--service-cluster-ip-range=10.96.0.0/16"),
            *(f"--token-auth-file={self.directory}/tokens.csv", "--authorization-mode=Node,RBAC"),
            *("--etcd-compaction-interval=1m", "--event-ttl=3m"),
        ]
        self.api_server = Cluster.started(command, self.directory / "kube-apiserver.log")
        self.api.get("/readyz")

    def kill_api_server(self) -> None:
        self.api_server.kill()
        self.api_server.wait()

    def run_controller(self, program: str, *flags: str) -> None:
        """A controller exits when it cannot renew its Lease."""
        common = [f"--kubeconfig={self.directory}/kubeconfig", "--secure-port=0", "--leader-elect=true"]
        rate = ["--kube-api-qps=10", "--kube-api-burst=10"]
        while True:
            Cluster.started([program, *common, *rate, *flags], self.directory / f"{program}.log").wait()
            self.controller_exits += 1
            time.sleep(2)
