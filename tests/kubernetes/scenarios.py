"""Fixed scenarios for the chart's options, and for the procedures in docs/operating/helm.md."""

from __future__ import annotations

import json
import secrets
import socket
import ssl
from typing import Any

import certificates
from cluster import API_SERVER_ENV, NODE_ADDRESS, STATE, start
from commands import CHART, ROOT, Failure, expect, run, wait_for
from disasters import await_log, lose_volumes
from release import NAMESPACE, Release, delete_pods, kubectl

# The last release that had plain manifests.
MANIFESTS_COMMIT = "9576542"


def create_secret(name: str, **values: str) -> None:
    kubectl("create", "secret", "generic", name, *(f"--from-literal={key}={value}" for key, value in values.items()))


def create_tls_secret(name: str) -> None:
    certificates.issue(STATE / name)
    files = [f"--from-file={STATE / name / file}" for file in ["ca.crt", "tls.crt", "tls.key"]]
    kubectl("create", "secret", "generic", name, *files)


def expect_failure(pod: str, command: list[str], message: str) -> None:
    try:
        kubectl("exec", pod, "--", "pontoon", *command)
    except Failure as failure:
        if message not in str(failure):
            raise
    else:
        raise Failure(f"`pontoon {' '.join(command)}` succeeded, but should fail with: {message}")


def start_bucket(secret: str, port: int) -> dict[str, Any]:
    """Starts an S3 server on the node with the bucket `archive`, and returns the chart's `s3` value."""
    (STATE / secret / "archive").mkdir(parents=True)
    key = secrets.token_hex()
    address = f"{NODE_ADDRESS}:{port}"
    start("rclone", "serve", "s3", STATE / secret, "--config=", f"--auth-key=test,{key}", f"--addr={address}")
    create_secret(secret, AWS_ACCESS_KEY_ID="test", AWS_SECRET_ACCESS_KEY=key)
    return {"endpoint": f"http://{address}", "region": "us-east-1", "credentialsSecret": secret}


def api_server_accepts_every_option() -> None:
    """cert-manager and the Prometheus Operator are not installed, so this omits their objects."""
    values = ROOT / "tests/kubernetes/all-options.yaml"
    without_operator = "--set=monitoring.podMonitor.enabled=false,monitoring.prometheusRule.enabled=false"
    objects = run("helm", "template", "--namespace", NAMESPACE, CHART, "--values", values, without_operator)
    # A pod template that violates the Pod Security Standard causes a warning.
    kubectl("create", "--dry-run=server", "--validate=strict", "--warnings-as-errors", "-f", "-", stdin=objects)


def secured_store_is_archived_and_restored() -> None:
    password = secrets.token_hex()
    login = (f"--user=root:{password}",)
    create_secret("root", password=password)
    create_secret("archive-key", key=secrets.token_hex(32))
    create_tls_secret("client-tls")
    location = "s3://archive/secured"
    archive = {"location": location, "s3": start_bucket("s3", 9000), "keySecret": {"name": "archive-key"}}
    security = {
        "auth": {"rootPasswordSecret": {"name": "root"}},
        "tls": {"client": {"enabled": True, "secretName": "client-tls", "clientCertAuth": True}},
    }
    archiver = {
        **archive,
        "enabled": True,
        "tlsSecretName": "client-tls",
        "resources": {"requests": {"cpu": "10m"}},
        "settings": {"interval": "1s"},
        # The test certificate does not name the Service.
        "extraEnv": [{"name": "PONTOONCTL_INSECURE_SKIP_TLS_VERIFY", "value": "true"}],
    }
    release = Release("pontoon-secured", {**security, "archiver": archiver}, login)
    release.wait_until_healthy()
    for pod in release.voters():
        expect_failure(pod, ["get", "key"], "permission denied")
    expect_failure(release.voters()[0], ["get", "key", "--user=root:wrong"], "authentication failed")
    # The message depends on when the client notices that the connection was refused.
    expect_failure(release.voters()[0], ["get", "key", *login, "--cert=", "--key="], "exited with 2")

    # Members join and leave without a client's credentials.
    release.upgrade({"voters": 1, "readReplicas": 1})
    release.wait_until_healthy()
    release.pontoon("put", "key", "archived")
    release.expect_value("key", "archived")

    def check_archive() -> None:
        status = kubectl("exec", f"deployment/{release.name}-archiver", "--", "pontoon", "archive", "status", location)
        if " 0 revisions" not in status:
            raise Failure(status)

    wait_for("the archive to catch up", check_archive)
    release.uninstall()

    restored = Release("pontoon-restored", {**security, "restore": archive}, login)
    restored.wait_until_healthy()
    restored.expect_value("key", "archived")

    # The archive is also restored if the volumes are lost one after another.
    restored.pontoon("put", "key", "lost")
    lose_volumes(*restored.voters()[:2])
    await_log(restored.voters()[0], "has no quorum")
    lose_volumes(restored.voters()[2])
    restored.wait_until_healthy()
    restored.expect_value("key", "archived")

    # A voter that loses its volume copies the running store, and ignores the archive and its deleted secrets.
    restored.pontoon("put", "key", "newer")
    kubectl("delete", "secret", "s3", "archive-key")
    kubectl("delete", "persistentvolumeclaim", f"data-{restored.name}-0", "--wait=false")
    delete_pods([f"{restored.name}-0"])
    restored.wait_until_healthy()
    restored.expect_value("key", "newer")
    restored.uninstall()


def peer_port_refuses_a_certificate_for_another_name() -> None:
    """The test certificate names no pod, so it suffices only for a single voter."""
    create_tls_secret("peer-tls")
    release = Release("pontoon-peer-tls", {"voters": 1, "tls": {"peer": {"enabled": True, "secretName": "peer-tls"}}})
    release.wait_until_healthy()
    pod = release.voters()[0]
    context = ssl.create_default_context(cafile=STATE / "peer-tls/ca.crt")
    context.load_cert_chain(STATE / "peer-tls/tls.crt", STATE / "peer-tls/tls.key")
    context.set_alpn_protocols(["h2"])
    with socket.create_connection((release.pods()[pod]["status"]["podIP"], 2380), timeout=30) as connection:
        # In TLS 1.3, the client's handshake completes before the server checks the client's certificate.
        with context.wrap_socket(connection, server_hostname="localhost") as secured:
            try:
                secured.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
                response = secured.recv(1)
            except (ssl.SSLError, ConnectionError):
                response = b""
    expect(response, b"", "the peer port's response")
    wait_for("the reason in the log", lambda: "not valid for any allowed host name" in kubectl("logs", pod))
    release.uninstall()


def data_survives_a_stop_and_a_reinstall() -> None:
    release = Release("pontoon-stopped", {"readReplicas": 1})
    release.wait_until_healthy()
    release.pontoon("put", "key", "kept")

    release.upgrade({"voters": 0, "readReplicas": 0})
    release.wait_until_healthy()
    kubectl("scale", f"statefulset/{release.name}", "--replicas=3")
    release.values["voters"] = 3
    release.wait_until_healthy()
    release.expect_value("key", "kept")

    release.upgrade({"readReplicas": 1}, "--wait")
    release.check_pods()
    kubectl("scale", f"statefulset/{release.name}-replica", "--replicas=0")
    release.upgrade({"readReplicas": 2}, "--force-conflicts")
    release.wait_until_healthy()

    release.uninstall()
    release.upgrade({"readReplicas": 1})
    release.wait_until_healthy()
    release.expect_value("key", "kept")
    release.uninstall()


def members_restart_without_the_api_server() -> None:
    release = Release("pontoon-isolated", {"readReplicas": 1})
    release.wait_until_healthy()
    release.pontoon("put", "key", "kept")
    closed_port = [API_SERVER_ENV[0], {"name": "KUBERNETES_SERVICE_PORT", "value": "1"}]
    release.upgrade({"extraEnv": closed_port, "image": {"tag": "b"}})
    release.wait_until_healthy()
    release.expect_value("key", "kept")
    release.uninstall()


def chart_adopts_the_volumes_of_the_old_manifests() -> None:
    for file in ["services", "disruption", "network", "statefulset"]:
        manifest = run("git", "-C", ROOT, "show", f"{MANIFESTS_COMMIT}:deploy/kubernetes/{file}.yaml")
        if file == "statefulset":
            # Fit the three pods on the single node.
            statefulset = json.loads(kubectl("create", "--dry-run=client", "--output=json", "-f", "-", stdin=manifest))
            pod = statefulset["spec"]["template"]["spec"]
            del pod["affinity"]
            pod["containers"][0].update(image="pontoon:a", resources={})
            manifest = json.dumps(statefulset)
        kubectl("create", "-f", "-", stdin=manifest)
    wait_for("the old store", lambda: kubectl("exec", "pontoon-0", "--", "pontoon", "put", "key", "adopted"))

    kinds = "statefulset,service,poddisruptionbudget,networkpolicy"
    kubectl("delete", kinds, "--selector=app.kubernetes.io/name=pontoon,!helm.sh/chart", "--cascade=foreground")
    release = Release("pontoon", {"readReplicas": 1})
    release.wait_until_healthy()
    release.expect_value("key", "adopted")
    release.uninstall()
