"""Gives the machines their programs, their images and the site's part of kubeadm's configuration."""

from __future__ import annotations

import os
import runpy
import shutil
from pathlib import Path

import images
from commands import ROOT, Failure, run
from kubeadm import balancer, guide
from kubeadm.machines import GATEWAY, LOGS, MACHINES, PAUSE_IMAGE, REPOSITORY, SHARED, STATE, Machine, on_each

ETCD = ROOT / "target/tools/etcd-3.5"
KUBECONFIG = STATE / "admin.conf"
TOKEN = "abcdef.0123456789abcdef"
CERTIFICATE_KEY = "ab" * 32
# Nine control plane processes and their kubelets share a few cores, so the controllers get longer leases.
PATIENT = """
  extraArgs:
  - {name: leader-elect-lease-duration, value: 30s}
  - {name: leader-elect-renew-deadline, value: 25s}
  - {name: leader-elect-retry-period, value: 4s}"""
REGISTRATION = "nodeRegistration: {taints: [], imagePullPolicy: Never}"


def set_environment(pontoon: Path) -> None:
    """Inherits no proxies, cloud credentials or Pontoon settings."""
    shutil.rmtree(LOGS, ignore_errors=True)
    for directory in [LOGS, SHARED / "bin"]:
        directory.mkdir(parents=True)
    run("strip", "-o", SHARED / "bin/pontoon", pontoon)
    path = f"/var/backups/bin:{Path(__file__).with_name('shim')}:{ETCD}:{os.environ['PATH']}"
    os.environ.clear()
    os.environ.update(PATH=path, HOME="/run", KUBECONFIG=str(KUBECONFIG), PYTHONDONTWRITEBYTECODE="1")
    os.chdir(ROOT / "tests/kubernetes")


def kubernetes_version() -> str:
    return run("kubeadm", "version", "--output=short").strip().partition("-")[0].partition("+")[0]


def import_kubernetes() -> None:
    """etcd 3.5 takes the place of the version that kubeadm names."""
    options = [f"--image-repository={REPOSITORY}", f"--kubernetes-version={kubernetes_version()}"]
    tags = {PAUSE_IMAGE: "sleep"}
    for tag in run("kubeadm", "config", "images", "list", *options).split():
        if (name := Path(tag).name.partition(":")[0]) not in ["coredns", "kube-proxy", "pause"]:
            tags[tag] = name
    for tag, name in tags.items():
        if not (program := shutil.which(name)):
            raise Failure(f"{name} is not installed: run `just setup`")
        config = {"Entrypoint": ["sleep", "infinity"]} if name == "sleep" else {}
        images.save(SHARED / "image.tar", images.layer(Path(program), name, []), {tag: config})
        on_each(lambda machine: machine.run("ctr", "-n", "k8s.io", "images", "import", "/var/backups/image.tar"))


def import_pontoon(binary: Path, version: str) -> None:
    """The images have the configuration of the released ones, and also shared libraries."""
    package = runpy.run_path(str(ROOT / "scripts/package.py"))
    configs = {f"pontoon:{version}": package["OWN_IMAGE"], f"pontoon/etcd:{version}": package["ETCD_IMAGE"]}
    run("strip", "-o", STATE / "stripped", binary)
    image = STATE / f"pontoon-{version}-linux-x86_64-image.tar"
    files = images.layer(STATE / "stripped", "pontoon", ["etcd", "etcdctl", "etcdutl"])
    images.save(image, files, {tag: {**config, "Entrypoint": ["pontoon"]} for tag, config in configs.items()})
    run("gzip", "-1", image)
    for machine in MACHINES:
        shutil.copy(f"{image}.gz", machine.home)
    on_each(lambda machine: guide.shell(machine, guide.IMPORT, version))


def write_init_configuration(machine: Machine) -> None:
    """The preflight checks and the add-ons need a whole machine and more images."""
    (machine.home / "kubeadm.yaml").write_text(f"""
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
bootstrapTokens: [{{token: {TOKEN}}}]
certificateKey: {CERTIFICATE_KEY}
localAPIEndpoint: {{advertiseAddress: {machine.address}}}
{REGISTRATION}
skipPhases: [preflight, addon]
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: cgroupfs
cgroupsPerQOS: false
enforceNodeAllocatable: [none]
failSwapOn: false
protectKernelDefaults: true
oomScoreAdj: 0
makeIPTablesUtilChains: false
localStorageCapacityIsolation: false
evictionHard: {{memory.available: 0%}}
imageGCHighThresholdPercent: 100
resolvConf: /etc/resolv.conf
clusterDNS: [{GATEWAY}]
crashLoopBackOff: {{maxContainerRestartPeriod: 10s}}
featureGates: {{KubeletCrashLoopBackOffMax: true}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: {kubernetes_version()}
imageRepository: {REPOSITORY}
controlPlaneEndpoint: {GATEWAY}:{balancer.PORT}
dns: {{disabled: true}}
proxy: {{disabled: true}}
controllerManager:{PATIENT}
scheduler:{PATIENT}
""")


def write_join_configuration(machine: Machine) -> None:
    (machine.home / "kubeadm.yaml").write_text(f"""
apiVersion: kubeadm.k8s.io/v1beta4
kind: JoinConfiguration
discovery:
  bootstrapToken: {{token: {TOKEN}, apiServerEndpoint: "{GATEWAY}:{balancer.PORT}", unsafeSkipCAVerification: true}}
controlPlane: {{certificateKey: {CERTIFICATE_KEY}, localAPIEndpoint: {{advertiseAddress: {machine.address}}}}}
{REGISTRATION}
skipPhases: [preflight]
""")
