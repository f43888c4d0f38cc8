"""Builds container images from local programs and loads them into containerd, because the cluster has no registry."""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import subprocess
import tarfile
import tempfile
from pathlib import Path

from commands import run

ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def layer(program: Path, name: str) -> bytes:
    """Returns a file system with the program and its shared libraries."""
    # ldd fails for a static program, which needs no libraries.
    libraries = re.findall(r"(/\S+) \(0x", subprocess.run(["ldd", program], capture_output=True, text=True).stdout)
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w", dereference=True) as tar:
        tar.add(program, f"usr/local/bin/{name}")
        for library in libraries:
            tar.add(library)
    return content.getvalue()


def load(program: Path, entrypoint: list[str], tags: list[str]) -> None:
    files = layer(program, entrypoint[0])
    config = {
        "architecture": ARCHITECTURES[os.uname().machine],
        "os": "linux",
        "config": {"Env": ["PATH=/usr/local/bin"], "Entrypoint": entrypoint},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(files).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": tags, "Layers": ["layer.tar"]}]
    contents = {
        "layer.tar": files,
        "config.json": json.dumps(config).encode(),
        "manifest.json": json.dumps(manifest).encode(),
    }
    with tempfile.NamedTemporaryFile() as image:
        with tarfile.open(image.name, "w") as tar:
            for name, content in contents.items():
                entry = tarfile.TarInfo(name)
                entry.size = len(content)
                tar.addfile(entry, io.BytesIO(content))
        run("ctr", "--namespace", "k8s.io", "images", "import", image.name)
