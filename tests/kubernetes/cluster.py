#!/usr/bin/env python3
"""Starts a single-node Kubernetes cluster and runs a command against it: sandbox.py cluster.py PONTOON COMMAND...

The control plane, the kubelet, kube-proxy, CoreDNS and containerd are ordinary processes in the sandbox, and Pontoon
is the API server's store. The command runs on the node, so it can connect to pods and Services. The cluster has:

- the images `pontoon:a` and `pontoon:b`, which both contain the given binary;
- a default storage class with a fixed supply of local volumes, in memory;
- no enforcement of network policies, and no DNS cache.

The logs are written to target/kubernetes.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import certificates
import images
from commands import ROOT, Failure, create, run, wait_for

STATE = Path("/var/lib/cluster")
LOGS = ROOT / "target/kubernetes"
PKI = STATE / "pki"
KUBECONFIG = STATE / "kubeconfig"
NODE_ADDRESS = "10.200.0.1"
POD_NETWORK = "10.244.0.0/16"
SERVICE_NETWORK = "10.96.0.0/16"
# The `env` value with which a pod reaches the API server. See forward-api-server.
API_SERVER_ENV = [
    {"name": "KUBERNETES_SERVICE_HOST", "value": "127.0.0.1"},
    {"name": "KUBERNETES_SERVICE_PORT", "value": "6443"},
]
VOLUMES = 80


def start(*command: str | Path, log: str = "") -> None:
    """Starts a daemon, which runs until the sandbox ends."""
    with (LOGS / f"{log or Path(command[0]).name}.log").open("w") as output:
        subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True)


def write(name: str, content: str | dict[str, Any]) -> Path:
    file = STATE / name
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_text(content if isinstance(content, str) else json.dumps(content))
    return file


def prepare_node() -> None:
    shutil.rmtree(LOGS, ignore_errors=True)
    for directory in [LOGS, STATE / "bin", STATE / "tmp"]:
        directory.mkdir(parents=True)
    # Some kernels lack the nftables modules for NAT.
    for suffix in ["", "-save", "-restore"]:
        (STATE / f"bin/iptables{suffix}").symlink_to(f"/usr/sbin/iptables-legacy{suffix}")
    path = f"{STATE / 'bin'}:{os.environ['PATH']}"
    # Inherit no proxies, cloud credentials or Pontoon settings.
    os.environ.clear()
    os.environ.update(PATH=path, HOME=str(STATE), TMPDIR=str(STATE / "tmp"), KUBECONFIG=str(KUBECONFIG))
    run("ip", "link", "add", "node", "up", "type", "bridge")
    run("ip", "address", "add", f"{NODE_ADDRESS}/32", "dev", "node")
    run("ip", "route", "add", SERVICE_NETWORK, "dev", "node", "src", NODE_ADDRESS)
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")


def start_api_server(pontoon: Path, program: str | Path, *flags: str) -> None:
    """Starts the API server and its store."""
    certificates.issue(PKI)
    token = secrets.token_hex()
    server = {"server": "https://127.0.0.1:6443", "certificate-authority": str(PKI / "ca.crt")}
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "admin"}}],
        "current-context": "test",
    }
    write(KUBECONFIG.name, kubeconfig).chmod(0o600)
    signing_key = PKI / "service-accounts.key"
    run("openssl", "genrsa", "-out", signing_key, "2048")
    start(
        *(pontoon, "serve", f"--data-dir={STATE / 'store'}"),
        *("--listen-client-urls=http://127.0.0.1:2379", "--listen-peer-urls=http://127.0.0.1:2380"),
    )
    start(
        program,
        "--etcd-servers=http://127.0.0.1:2379",
        f"--advertise-address={NODE_ADDRESS}",
        f"--service-cluster-ip-range={SERVICE_NETWORK}",
        f"--tls-cert-file={PKI / 'tls.crt'}",
        f"--tls-private-key-file={PKI / 'tls.key'}",
        f"--token-auth-file={write('tokens.csv', f'{token},admin,admin,system:masters')}",
        "--authorization-mode=RBAC",
        "--service-account-issuer=https://127.0.0.1:6443",
        f"--service-account-key-file={signing_key}",
        f"--service-account-signing-key-file={signing_key}",
        "--kubelet-preferred-address-types=Hostname",
        *flags,
    )
    wait_for("the API server", lambda: run("kubectl", "get", "--raw", "/readyz"))


def start_control_plane(pontoon: Path) -> None:
    start_api_server(pontoon, "kube-apiserver")
    common = [f"--kubeconfig={KUBECONFIG}", "--leader-elect=false", "--secure-port=0"]
    start("kube-scheduler", *common)
    start(
        *("kube-controller-manager", *common, f"--root-ca-file={PKI / 'ca.crt'}", "--kube-api-qps=200"),
        f"--flex-volume-plugin-dir={STATE / 'volume-plugins'}",
    )


def start_containerd(pontoon: Path) -> None:
    plugins = STATE / "cni/bin"
    plugins.mkdir(parents=True)
    for plugin in [*Path("/usr/lib/cni").iterdir(), Path(__file__).resolve().with_name("forward-api-server")]:
        (plugins / plugin.name).symlink_to(plugin)
    addresses = {"type": "host-local", "subnet": POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]}
    chain = [{"type": "ptp", "ipam": addresses}, {"type": "forward-api-server"}]
    network = write("cni/config/pods.conflist", {"cniVersion": "1.0.0", "name": "pods", "plugins": chain})
    config = f"""
        version = 2
        disabled_plugins = ["io.containerd.internal.v1.opt"]
        [plugins."io.containerd.grpc.v1.cri"]
        sandbox_image = "pause:local"
        disable_apparmor = true
        restrict_oom_score_adj = true
        cni = {{ bin_dir = "{plugins}", conf_dir = "{network.parent}" }}
    """
    start("containerd", "--config", write("containerd.toml", config))
    wait_for("containerd", lambda: run("ctr", "version"))
    images.load(Path("/bin/sleep"), ["sleep", "infinity"], ["pause:local"])
    stripped = STATE / "tmp/pontoon"
    run("strip", "-o", stripped, pontoon)
    images.load(stripped, ["pontoon"], ["pontoon:a", "pontoon:b"])


def start_node() -> None:
    kubelet = {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "address": "127.0.0.1",
        "tlsCertFile": str(PKI / "tls.crt"),
        "tlsPrivateKeyFile": str(PKI / "tls.key"),
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        "clusterDNS": [NODE_ADDRESS],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "cgroupsPerQOS": False,
        "enforceNodeAllocatable": [],
        "failSwapOn": False,
        "protectKernelDefaults": True,
        "oomScoreAdj": 0,
        "localStorageCapacityIsolation": False,
        "evictionHard": {"memory.available": "0%"},
        # A deleted image could not be pulled again.
        "imageGCHighThresholdPercent": 100,
        "volumePluginDir": str(STATE / "volume-plugins"),
    }
    start(
        *("kubelet", f"--config={write('kubelet.json', kubelet)}"),
        *(f"--kubeconfig={KUBECONFIG}", f"--node-ip={NODE_ADDRESS}"),
    )
    wait_for("the node", lambda: run("kubectl", "wait", "--for=condition=Ready", "node/localhost"))
    # With a maximum of 0, kube-proxy leaves the size of the machine's connection tracking table alone.
    start("kube-proxy", f"--kubeconfig={KUBECONFIG}", f"--cluster-cidr={POD_NETWORK}", "--conntrack-max-per-core=0")
    corefile = f".:53 {{\n bind {NODE_ADDRESS}\n kubernetes cluster.local {{\n kubeconfig {KUBECONFIG} test\n }}\n}}\n"
    start("coredns", "-conf", write("Corefile", corefile))


def create_volumes() -> None:
    storage_class = {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kubernetes.io/no-provisioner",
    }
    on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
    volumes = []
    for number in range(VOLUMES):
        directory = STATE / f"volumes/{number}"
        directory.mkdir(parents=True)
        spec = {
            "storageClassName": "local",
            "capacity": {"storage": "10Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(directory)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
        }
        metadata = {"name": f"local-{number}"}
        volumes.append({"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec})
    create(storage_class, *volumes)


def main(pontoon: Path, command: list[str]) -> int:
    prepare_node()
    try:
        start_containerd(pontoon)
        start_control_plane(pontoon)
        start_node()
        create_volumes()
    except Failure as failure:
        print(f"the cluster did not start: {failure}\nSee the logs in {LOGS}", file=sys.stderr)
        return 1
    return subprocess.run(command).returncode


if __name__ == "__main__":
    if len(sys.argv) < 3 or os.getppid() != 1:
        sys.exit("usage: sandbox.py cluster.py PONTOON COMMAND...")
    sys.exit(main(Path(sys.argv[1]).resolve(), sys.argv[2:]))
