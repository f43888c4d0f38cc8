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
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from commands import run

ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}


def layer(program: Path, name: str, links: Iterable[str]) -> bytes:
    """Returns a file system with the program, links to it, its shared libraries and /tmp."""
    # ldd fails for a static program, which needs no libraries. Kubernetes' programs need only the loader.
    listed = subprocess.run(["ldd", program, "/bin/true"], capture_output=True, text=True).stdout
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w", dereference=True) as tar:
        tar.add(program, f"usr/local/bin/{name}")
        for library in set(re.findall(r"(/\S+) \(0x", listed)):
            tar.add(library, library if library.startswith("/lib") else f"lib/{Path(library).name}")
        for link in links:
            entry = tarfile.TarInfo(f"usr/local/bin/{link}")
            entry.type, entry.linkname = tarfile.SYMTYPE, name
            tar.addfile(entry)
        entry = tarfile.TarInfo("tmp")
        entry.type, entry.mode = tarfile.DIRTYPE, 0o1777
        tar.addfile(entry)
    return content.getvalue()


def save(output: Path, files: bytes, configs: dict[str, dict[str, Any]]) -> None:
    """Writes images that share one layer. `configs` has the configuration of each tag."""
    contents = {"layer.tar": files}
    manifest = []
    for number, (tag, config) in enumerate(configs.items()):
        description = {
            "architecture": ARCHITECTURES[os.uname().machine],
            "os": "linux",
            "config": {"Env": ["PATH=/usr/local/bin"], **config},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(files).hexdigest()}"]},
        }
        contents[f"{number}.json"] = json.dumps(description).encode()
        manifest.append({"Config": f"{number}.json", "RepoTags": [tag], "Layers": ["layer.tar"]})
    contents["manifest.json"] = json.dumps(manifest).encode()
    with tarfile.open(output, "w") as tar:
        for name, content in contents.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))


def load(program: Path, entrypoint: list[str], tags: list[str]) -> None:
    with tempfile.NamedTemporaryFile() as image:
        save(Path(image.name), layer(program, entrypoint[0], []), {tag: {"Entrypoint": entrypoint} for tag in tags})
        run("ctr", "--namespace", "k8s.io", "images", "import", image.name)
