"""Runs the commands of docs/operating/helm.md unchanged. They name the release `pontoon`."""

from __future__ import annotations

import json
from datetime import datetime, timezone

from cluster import STATE
from commands import ROOT, expect, run, wait_for
from release import NAMESPACE, Release, kubectl
from scenarios import start_bucket

WORK = STATE / "manual"


def run_section(heading: str) -> str:
    """Runs the first shell block after a heading, and returns its output."""
    section = (ROOT / "docs/operating/helm.md").read_text().split(f"# {heading}\n")[1]
    script = section.split("```sh kubectl\n")[1].split("```")[0]
    return run("env", f"--chdir={WORK}", "bash", "-e", "-o", "pipefail", "-c", script)


def running_release_is_drilled_and_restored() -> None:
    kubectl("delete", "persistentvolumeclaim", *(f"data-pontoon-{pod}" for pod in range(3)), "--ignore-not-found")
    run("kubectl", "config", "set-context", "--current", f"--namespace={NAMESPACE}")
    location = "s3://archive/manual"
    archive = {"location": location, "s3": start_bucket("manual-s3", 9001)}
    archiver = {**archive, "enabled": True, "resources": {"requests": {"cpu": "10m"}}, "settings": {"interval": "1s"}}
    release = Release("pontoon", {"archiver": archiver, "readReplicas": 1})
    release.wait_until_healthy()

    def is_archived() -> bool:
        return " 0 revisions" in kubectl("exec", "deploy/pontoon-archiver", "--", "pontoon", "archive", "status", location)

    release.pontoon("put", "key", "good")
    time = datetime.now(timezone.utc).isoformat()
    release.pontoon("put", "key", "bad")
    wait_for("the archive to catch up", is_archived)
    release.values["readReplicas"] = 0
    WORK.mkdir()
    (WORK / "deploy").symlink_to(ROOT / "deploy")
    (WORK / "values.yaml").write_text(json.dumps(release.values))
    (WORK / "restore.yaml").write_text(json.dumps({"restore": {**archive, "at": time}}))

    expect("\nkey\ngood\n" in run_section("Restore drill"), True, "the drill has read the key")
    release.expect_value("key", "bad")
    run_section("Restore from an archive")
    release.expect_value("key", "good")
    wait_for("the restored store to be archived", is_archived)
    release.uninstall()
