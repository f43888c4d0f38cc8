"""Memory limits and small volumes for benchmarks. Their processes must exit before `stack` is closed."""

from __future__ import annotations

import contextlib
import os
import subprocess
import tempfile
from pathlib import Path

from lib.common.command import Failed, check_output


def memory_limit(stack: contextlib.ExitStack, mib: int) -> list[str]:
    """Returns a command prefix that runs each process in a new cgroup with this limit, under cgroup v1 or v2."""
    if os.geteuid() != 0:
        raise Failed("cannot create cgroups: run as root")
    own = dict(line.split(":", 2)[1:] for line in Path("/proc/self/cgroup").read_text().splitlines())
    if "memory" in own:
        top = Path("/sys/fs/cgroup/memory")
        nested = top / own["memory"].lstrip("/")
        parent = nested if nested.is_dir() else top
        limit, swap = "memory.limit_in_bytes", "memory.swappiness"
    else:
        parent, limit, swap = Path("/sys/fs/cgroup"), "memory.max", "memory.swap.max"
    groups = Path(tempfile.mkdtemp(prefix="pontoon-bench-", dir=parent))
    stack.callback(remove_cgroups, groups)
    if "memory" not in own:
        (groups / "cgroup.subtree_control").write_text("+memory")
    steps = [
        'mkdir "$0/$$"',
        f'echo {mib << 20} > "$0/$$/{limit}"',
        f'[ ! -e "$0/$$/{swap}" ] || echo 0 > "$0/$$/{swap}"',
        'echo $$ > "$0/$$/cgroup.procs"',
        'exec "$@"',
    ]
    return ["sh", "-ec", "\n".join(steps), str(groups)]


def remove_cgroups(top: Path) -> None:
    for group, _, _ in os.walk(top, topdown=False):
        os.rmdir(group)


def volume(stack: contextlib.ExitStack, path: Path, mib: int) -> Path:
    """Mounts an ext4 image at `path`, and returns a data directory on it. A tmpfs would count as memory."""
    image = path.with_suffix(".img")
    with image.open("wb") as file:
        file.truncate(mib << 20)
    # A lazy initialization would write to the disk during the measurement.
    check_output("mkfs.ext4", "-q", "-m0", "-Elazy_itable_init=0", image)
    return mount(stack, path, "-oloop", str(image))


def memory_volume(stack: contextlib.ExitStack, path: Path, mib: int) -> Path:
    """Mounts a tmpfs at `path`, and returns a data directory on it."""
    return mount(stack, path, "-ttmpfs", f"-osize={mib}m", "tmpfs")


def mount(stack: contextlib.ExitStack, path: Path, *source: str) -> Path:
    path.mkdir()
    check_output("mount", *source, path)
    stack.callback(lambda: subprocess.run(["umount", "--lazy", path], check=False))
    return path / "data"
