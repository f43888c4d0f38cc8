#!/usr/bin/env python3
"""Tests Pontoon with an API server alone: sandbox.py api_server.py PONTOON KUBE_APISERVER

This needs no kubelet, so it also works with releases that the machine could not run as a node. The API server has no
HTTP/2, and compresses its objects if it can. The logs are written to target/kubernetes.
"""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from typing import Any

from cluster import KUBECONFIG, LOGS, PKI, STATE, prepare_node, start, start_api_server, write
from commands import Failure, create, expect, run, wait_for

# Large enough to be compressed.
PASSWORD = "hunter2-" * 500
SECRET_KEY = "/registry/secrets/default/db"


def compression_flags(api_server: Path) -> list[str]:
    if "--storage-compression-config" not in run(api_server, "--help"):
        return []
    config = {
        "apiVersion": "apiserver.config.k8s.io/v1alpha1",
        "kind": "StorageCompressionConfiguration",
        "compressionResources": [{"resources": ["*.*"], "algorithm": "Deflate"}],
    }
    return [f"--storage-compression-config={write('compression.json', config)}", "--min-compatibility-version=1.38"]


def create_secret() -> None:
    create({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "db"}, "stringData": {"password": PASSWORD}})


def stored(pontoon: Path, key: str) -> dict[str, Any]:
    pair: dict[str, Any] = json.loads(run(pontoon, "get", key, "-w", "json"))["kvs"][0]
    return pair


def check_history(pontoon: Path, is_compressed: bool) -> None:
    create_secret()
    first = stored(pontoon, SECRET_KEY)
    # The base64 of a zero byte and "k8".
    expect(first["value"].startswith("AGs4"), is_compressed, "the Secret is compressed")
    history = run(pontoon, "history", "/registry/", "--prefix", "--limit=10000")
    expect("Secret default/db" in history, True, "the history names the Secret")
    expect("hunter2" in history, False, "the history shows the password")
    expect([line for line in history.splitlines() if "(Kubernetes object, " in line], [], "undecoded values")

    revert = ["revert", SECRET_KEY, f"--rev={first['mod_revision']}"]
    run("kubectl", "delete", "secret", "db")
    run(pontoon, *revert, "--yes")
    expect(run("kubectl", "get", "secret", "db", "-o", "name"), "secret/db\n", "the restored Secret")
    run("kubectl", "delete", "secret", "db")
    create_secret()
    expect("has another UID now" in run(pontoon, *revert), True, "revert skips the new Secret")


def check_bootstrap(pontoon: Path) -> None:
    """A process plays the only pod of a StatefulSet."""
    labels = {"app": "store"}
    template = {"metadata": {"labels": labels}, "spec": {"containers": [{"name": "store", "image": "pontoon"}]}}
    spec = {"replicas": 1, "selector": {"matchLabels": labels}, "template": template}
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    create(
        {"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "store"}, "spec": spec},
        {"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data-store-0"}, "spec": claim},
    )
    write("account/ca.crt", (PKI / "ca.crt").read_text())
    write("account/namespace", "default")
    write("account/token", json.loads(KUBECONFIG.read_text())["users"][0]["user"]["token"])
    peer_url = f"unix://{STATE}/store-0.sock"
    start(
        *("env", "KUBERNETES_SERVICE_HOST=127.0.0.1", "KUBERNETES_SERVICE_PORT=6443", pontoon, "serve"),
        *("--name=store-0", "--statefulset=store", "--volume-claim-template=data"),
        *(f"--service-account-dir={STATE / 'account'}", f"--data-dir={STATE / 'pod'}"),
        *(f"--listen-peer-urls={peer_url}", f"--initial-advertise-peer-urls={peer_url}"),
        "--listen-client-urls=http://127.0.0.1:3379",
        log="pod",
    )
    wait_for("the pod", lambda: run(pontoon, "put", "key", "value", "--endpoints=127.0.0.1:3379"), 60)
    get_claim = ["kubectl", "get", "pvc", "data-store-0", "-o", "json"]
    wait_for("the claim's annotation", lambda: "pontoon/cluster-id" in run(*get_claim), 60)


def main(pontoon: Path, api_server: Path) -> int:
    prepare_node()
    try:
        compression = compression_flags(api_server)
        print(run(api_server, "--version").strip(), "with compression" if compression else "without compression")
        start_api_server(pontoon, api_server, "--disable-http2-serving", *compression)
        wait_for("the default namespace", lambda: run("kubectl", "get", "namespace", "default"))
        check_history(pontoon, bool(compression))
        check_bootstrap(pontoon)
    except Failure as failure:
        print(f"{failure}\nSee the logs in {LOGS}", file=sys.stderr)
        return 1
    return 0


if __name__ == "__main__":
    if len(sys.argv) != 3 or os.getppid() != 1:
        sys.exit("usage: sandbox.py api_server.py PONTOON KUBE_APISERVER")
    sys.exit(main(Path(sys.argv[1]).resolve(), Path(sys.argv[2]).resolve()))
