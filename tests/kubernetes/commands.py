"""Runs programs and waits for conditions."""

from __future__ import annotations

import json
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "deploy/helm/pontoon"


class Failure(Exception):
    """A program or a check failed."""


def run(*command: str | Path, stdin: str = "") -> str:
    """Returns the program's output, or raises `Failure` with its error message."""
    words = [str(word) for word in command]
    try:
        done = subprocess.run(words, input=stdin, capture_output=True, text=True, timeout=600)
    except subprocess.TimeoutExpired as expired:
        raise Failure(f"`{' '.join(words)}` did not finish within {expired.timeout} s") from None
    if done.returncode != 0:
        raise Failure(f"`{' '.join(words)}` exited with {done.returncode}: {done.stderr or done.stdout}".strip())
    return done.stdout


def create(*objects: dict[str, Any]) -> None:
    """Creates Kubernetes objects."""
    run("kubectl", "create", "-f", "-", stdin=json.dumps({"apiVersion": "v1", "kind": "List", "items": objects}))


def expect(actual: object, expected: object, subject: str) -> None:
    if actual != expected:
        raise Failure(f"{subject}: expected {expected}, found {actual}")


def wait_for(subject: str, condition: Callable[[], object], seconds: float = 180) -> None:
    """Retries until the condition neither returns `False` nor raises `Failure`."""
    deadline = time.monotonic() + seconds
    while True:
        try:
            if condition() is not False:
                return
            reason = ""
        except Failure as failure:
            reason = f": {failure}"
        if time.monotonic() > deadline:
            raise Failure(f"timed out after {seconds} s waiting for {subject}{reason}")
        time.sleep(0.5)
