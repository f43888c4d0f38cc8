"""An operator's tasks on the control plane, by the guide."""

from __future__ import annotations

import json
import shutil
import subprocess

from commands import expect, wait_for
from kubeadm import guide, install
from kubeadm.client import Client, get
from kubeadm.guide import VERSION, Section, pontoon
from kubeadm.machines import FIRST, LOGS, MACHINES, Machine, on_each

PREVIOUS_VERSION = "0.6.0"
NODES = "Add or remove a node"


def expect_store(version: str | None, machines: list[Machine] = MACHINES) -> None:
    """Waits until each machine runs a healthy voter of this Pontoon version, or of etcd, and there is no other member."""

    def check(machine: Machine) -> None:
        pid = machine.run("pgrep", "--newest", "-f", "^etcd --").strip()
        program = machine.run("readlink", f"/proc/{pid}/exe").strip()
        expect(program, "/usr/local/bin/" + ("pontoon" if version else "etcd"), "the program")
        if version:
            printed = machine.run("bash", "-c", f"exec -a pontoon /proc/{pid}/exe --version")
            expect(printed.split()[1], version, "the version")
        pontoon("endpoint", "health", machine=machine)
        members = json.loads(pontoon("member", "list", "-w", "json", machine=machine))["members"]
        voters = [member.get("name", "") for member in members if not member.get("isLearner")]
        expect((len(members), sorted(voters)), (len(machines), [one.name for one in machines]), "the members")

    on_each(lambda machine: wait_for(f"the store on {machine.name}", lambda: check(machine), 240), machines)


def copy_to_others(*names: str) -> None:
    for machine in MACHINES[1:]:
        for name in names:
            shutil.copy(FIRST.home / name, machine.home)


def init(version: str) -> None:
    install.write_init_configuration(FIRST)
    Section("Create a cluster", version).on_one()
    install.KUBECONFIG.write_text(FIRST.run("cat", "/etc/kubernetes/admin.conf"))
    expect_store(version, [FIRST])


def join(machine: Machine) -> None:
    install.write_join_configuration(machine)
    Section(NODES).on_one(machine)


def reset(machine: Machine) -> None:
    Section(NODES, first=1).on_one(machine)


def init_on_this_release() -> None:
    init(VERSION)
    reset(FIRST)


def init_on_the_previous_release() -> None:
    init(PREVIOUS_VERSION)
    for machine in MACHINES[1:]:
        join(machine)
    expect_store(PREVIOUS_VERSION)


def upgrade(_: Client) -> None:
    section = Section("Upgrade Pontoon")
    section.on_one()
    block = section.next_block()
    for machine in MACHINES:
        guide.shell(machine, block)
    expect_store(VERSION)


def back_to_etcd(_: Client) -> None:
    section = Section("Back to etcd")
    section.on_one()
    section.on_all()
    section.on_one()
    copy_to_others("backup.db", "image")
    section.on_all()
    section.on_all()
    expect_store(None)


def migrate_from_etcd(_: Client) -> None:
    section = Section("Migrate from etcd")
    section.on_one()
    for _step in range(3):
        section.on_all()
    expect_store(VERSION)


def reset_and_join(_: Client) -> None:
    machine = MACHINES[2]
    reset(machine)
    expect_store(VERSION, MACHINES[:2])
    guide.shell(FIRST, f"kubectl delete node {machine.name}")
    join(machine)
    expect_store(VERSION)


def renew_certificates(_: Client) -> None:
    def served(machine: Machine, port: int) -> str:
        # The handshake fails without a client certificate, but only after the member has sent its own.
        connect = f"openssl s_client -connect {machine.address}:{port} < /dev/null 2> /dev/null"
        return machine.run("bash", "-c", f"{connect} | openssl x509 -noout -fingerprint")

    def pids() -> list[str]:
        return [machine.run("pgrep", "-f", "^etcd --") for machine in MACHINES]

    before = {(machine, port): served(machine, port) for machine in MACHINES for port in (2379, 2380)}
    running = pids()
    Section("Renew certificates").on_all()
    for (machine, port), old in before.items():
        wait_for(f"a new certificate on {machine.name}:{port}", lambda: served(machine, port) != old)
    expect(pids(), running, "the members' processes")
    expect_store(VERSION)


def crash_each_machine(client: Client) -> None:
    for machine in MACHINES:
        machine.crash()
        client.wait_for_progress()
        machine.boot()
        client.check()
    expect_store(VERSION)


def start_archiver() -> None:
    with (LOGS / "archiver.log").open("a") as log:
        subprocess.Popen(FIRST.command(*guide.script(Section("Run the archiver").next_block())), stdout=log, stderr=log)
    wait_until_archived()


def revision() -> int:
    return int(json.loads(pontoon("get", "none", "-w", "json"))["header"]["revision"])


def wait_until_archived() -> int:
    """Waits until the archive has the current revision, and returns that."""
    current = revision()
    extract = f"pontoon archive extract $ARCHIVE --rev {current} /tmp/archived.db"
    wait_for("the archive", lambda: FIRST.run(*guide.script(extract)))
    return current


def restore_from_the_archive(_: Client) -> None:
    section = Section("Restore from the archive")
    section.on_all()
    wait_until_archived()
    section.on_one()
    copy_to_others("backup.db")
    section.on_all()
    section.on_all()
    expect_store(VERSION)
    expect(revision() > 1_000_000_000, True, "the revision is bumped")
    # The controllers and the kubelets have kept running, with caches from before the restore.
    wait_for("the API server", lambda: get("nodes"), 300)
    guide.shell(FIRST, "kubectl -n shop scale deployment web --replicas=3")
    wait_for("a new pod", lambda: get("-n", "shop", "deployment", "web")["status"].get("readyReplicas") == 3, 300)
