"""The first process of a machine: python3 -m kubeadm.init NUMBER. It mounts the disk, and runs containerd and the kubelet."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import time
from pathlib import Path

import sandbox
from commands import run
from kubeadm.machines import HOME, PAUSE_IMAGE, SHARED, Machine

KUBELET_WANTED = Path("/run/kubelet.wanted")
KUBELET_CONFIG = Path("/var/lib/kubelet/config.yaml")
KUBELET_FLAGS = Path("/var/lib/kubelet/kubeadm-flags.env")


def mount_disk(machine: Machine) -> None:
    """Only the disk, the logs and the shared directory are writable, and they survive a crash."""
    disk = machine.disk
    for directory in [disk / "etc", disk / "etc.work", machine.home, machine.logs]:
        directory.mkdir(parents=True, exist_ok=True)
    run("mount", "-t", "overlay", "-o", f"lowerdir=/etc,upperdir={disk}/etc,workdir={disk}/etc.work", "overlay", "/etc")
    run("mount", "--bind", SHARED, "/var/backups")
    run("mount", "--bind", machine.logs, "/var/log")
    run("mount", "--bind", disk / "lib", "/var/lib")
    for private in ["/run", "/tmp", "/usr/libexec"]:
        run("mount", "-t", "tmpfs", "tmpfs", private)
    run("mount", "-t", "sysfs", "-o", "ro", "sysfs", "/sys")
    run("mount", "-o", "remount,bind,ro", "/")
    os.chdir(HOME)


def configure(machine: Machine) -> None:
    run("hostname", machine.name)
    Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
    addresses = {"type": "host-local", "subnet": machine.pod_network, "routes": [{"dst": "0.0.0.0/0"}]}
    files = {
        "resolv.conf": "",
        "hosts": f"127.0.0.1 localhost\n{machine.address} {machine.name}\n",
        "cni/net.d/pods.conflist": json.dumps(
            {"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "ptp", "ipam": addresses}]}
        ),
        "containerd/config.toml": f"""
            version = 2
            disabled_plugins = ["io.containerd.internal.v1.opt"]
            [plugins."io.containerd.grpc.v1.cri"]
            sandbox_image = "{PAUSE_IMAGE}"
            disable_apparmor = true
            restrict_oom_score_adj = true
            cni = {{ bin_dir = "/usr/lib/cni", conf_dir = "/etc/cni/net.d" }}
        """,
    }
    for name, content in files.items():
        file = Path("/etc", name)
        file.parent.mkdir(parents=True, exist_ok=True)
        file.unlink(missing_ok=True)
        file.write_text(content)


def start(*command: str) -> int:
    with Path(f"/var/log/{command[0]}.log").open("a") as log:
        return subprocess.Popen(command, stdout=log, stderr=log).pid


def start_kubelet(machine: Machine) -> int:
    return start(
        *("kubelet", f"--config={KUBELET_CONFIG}", f"--node-ip={machine.address}"),
        *("--kubeconfig=/etc/kubernetes/kubelet.conf", "--bootstrap-kubeconfig=/etc/kubernetes/bootstrap-kubelet.conf"),
        *KUBELET_FLAGS.read_text().partition("=")[2].strip('"\n').split(),
    )


def main(machine: Machine) -> None:
    # The cgroups must be entered before the new /sys hides them.
    hierarchies = sandbox.hierarchies()
    for hierarchy in hierarchies:
        if not (hierarchy.current / machine.name).exists():
            sandbox.create_cgroup(hierarchy.current / machine.name)
    sandbox.join_cgroups(hierarchies, machine.name)
    mount_disk(machine)
    sandbox.mount_cgroups(hierarchies)
    sandbox.hide_kernel_settings()
    run("mount", "--make-rshared", "/")
    configure(machine)
    start("containerd")
    if Path("/etc/kubernetes/kubelet.conf").exists():
        KUBELET_WANTED.touch()
    kubelet = 0
    while True:
        time.sleep(0.5)
        with contextlib.suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                pass
        is_wanted = all(file.exists() for file in [KUBELET_WANTED, KUBELET_CONFIG, KUBELET_FLAGS])
        if is_wanted and not Path(f"/proc/{kubelet}").exists():
            kubelet = start_kubelet(machine)


if __name__ == "__main__":
    main(Machine(int(sys.argv[1])))
