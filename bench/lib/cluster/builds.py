"""The programs under test: Pontoon, etcd, and another build of Pontoon as a baseline."""

from __future__ import annotations

import argparse
import os
import re
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

from lib.common.command import ROOT, Failed, check_output, executable

ETCD = "etcd"
BASELINE = "baseline"
PONTOON = "Pontoon"

INSTALLED_ETCD = ROOT / "target/tools/etcd-3.5/etcd"


@dataclass(frozen=True)
class Build:
    name: str
    binary: Path
    # For every member, such as `founding-wait=0`.
    settings: tuple[str, ...] = ()

    @property
    def is_etcd(self) -> bool:
        return self.name == ETCD

    def server(self) -> list[str]:
        subcommand = [] if self.is_etcd else ["serve"]
        return [str(self.binary), *subcommand, *(f"--{setting}" for setting in self.settings)]

    def tool(self, program: str) -> list[str]:
        """The equivalent of `etcdctl` or `etcdutl`."""
        return [str(self.binary.with_name(program))] if self.is_etcd else [str(self.binary), program]

    def version(self) -> str:
        output = check_output(self.binary, "--version" if self.is_etcd else "version")
        if not (found := re.search(rf"{'etcd Version' if self.is_etcd else 'pontoon version'}: (\S+)", output)):
            raise Failed(f"{self.binary} is not a build of {ETCD if self.is_etcd else PONTOON}")
        return found[1]


def add_pontoon_arguments(parser: argparse.ArgumentParser) -> None:
    add = parser.add_argument
    add("--pontoon", type=executable, metavar="FILE", help="the build to measure [built with --release]")
    add("--setting", action="append", default=[], metavar="NAME=VALUE", help="for Pontoon's members; can be repeated")


def add_etcd_argument(parser: argparse.ArgumentParser) -> None:
    description = "[$ETCD_BIN, or the etcd 3.5 that `just setup` installs]"
    parser.add_argument("--etcd", type=executable, default=os.environ.get("ETCD_BIN"), metavar="FILE", help=description)


def add_pair_arguments(parser: argparse.ArgumentParser) -> None:
    add_pontoon_arguments(parser)
    add_etcd_argument(parser)
    parser.add_argument("--baseline", type=executable, metavar="FILE", help="another Pontoon, instead of etcd")


def build_release() -> Path:
    command = ["cargo", "build", "--release", "--bin", "pontoon"]
    if subprocess.run(command, cwd=ROOT, stdout=sys.stderr, check=False).returncode != 0:
        raise Failed("cannot build Pontoon")
    return ROOT / os.environ.get("CARGO_TARGET_DIR", "target") / "release/pontoon"


def pontoon(options: argparse.Namespace) -> Build:
    return Build(PONTOON, options.pontoon or build_release(), tuple(options.setting))


def baseline(options: argparse.Namespace) -> Build:
    return Build(BASELINE, options.baseline, tuple(options.setting))


def etcd(options: argparse.Namespace) -> Build:
    if not options.etcd and not INSTALLED_ETCD.exists():
        raise Failed("cannot find etcd 3.5: run `just setup gate`, or use --etcd")
    return Build(ETCD, options.etcd or INSTALLED_ETCD)


def pair(options: argparse.Namespace) -> list[Build]:
    """The reference, and then Pontoon."""
    return [baseline(options) if options.baseline else etcd(options), pontoon(options)]


def versions(builds: list[Build]) -> dict[str, str]:
    return {build.name: build.version() for build in builds}
