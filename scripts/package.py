#!/usr/bin/env python3
"""Builds the files of a release in dist/: for each architecture, an archive with a static binary, a Debian package and
a container image; and the source archive, a CycloneDX bill of materials, and checksums.

Needs cargo, git and dpkg-deb. An architecture whose toolchain is missing is skipped with a message.

The release binary for this machine's architecture is built with profile-guided optimization (bench/pgo), which needs
`rustup component add llvm-tools`. Other architectures cannot run the training load here, and are built without it.
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import io
import json
import os
import shutil
import subprocess
import tarfile
import tempfile
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
MAINTAINER = "Pontoon <pontoon@localhost>"
# The user ID of "nobody", which the image runs as.
NOBODY = 65534
# Keeps the symbol table, so that backtraces have function names.
STATIC = ["-C", "target-feature=+crt-static", "-C", "strip=debuginfo"]


@dataclass(frozen=True)
class Architecture:
    """A CPU architecture, with its names in Rust and in Debian and Docker."""

    rust: str
    debian: str
    linker: str

    @property
    def target(self) -> str:
        return f"{self.rust}-unknown-linux-gnu"


ARCHITECTURES = [
    Architecture("x86_64", "amd64", "x86_64-linux-gnu-gcc"),
    Architecture("aarch64", "arm64", "aarch64-linux-gnu-gcc"),
]


def run(*command: str | Path, env: dict[str, str] | None = None) -> str:
    """Runs a command in the repository root and returns its output."""
    done = subprocess.run(
        [str(part) for part in command],
        cwd=ROOT,
        env={**os.environ, **(env or {})},
        check=True,
        stdout=subprocess.PIPE,
        text=True,
    )
    return done.stdout


def missing_tool(architecture: Architecture) -> str | None:
    """Returns a tool that is needed for this architecture but not installed."""
    library = Path(run("rustc", "--print", "sysroot").strip()) / "lib/rustlib" / architecture.target
    if not library.exists():
        return f"rustup target add {architecture.target}"
    if architecture.rust != os.uname().machine and not shutil.which(architecture.linker):
        return architecture.linker
    return None


def build(architecture: Architecture, profile: str) -> Path:
    """Builds a static binary."""
    is_native = architecture.rust == os.uname().machine
    target = [] if is_native else ["--target", architecture.target]
    variable = f"CARGO_TARGET_{architecture.target.upper().replace('-', '_')}_LINKER"
    env = {} if is_native else {variable: architecture.linker}
    command = ["cargo", "rustc", "--locked", "--profile", profile, "-p", "pontoon", "--bin", "pontoon", *target]
    run(*command, "--", *STATIC, env=env)
    metadata = json.loads(run("cargo", "metadata", "--locked", "--no-deps", "--format-version", "1"))
    directory = Path(metadata["target_directory"])
    if not is_native:
        directory /= architecture.target
    return directory / ("debug" if profile == "dev" else profile) / "pontoon"


def build_with_pgo() -> Path:
    """Builds a static release binary for this machine, with profile-guided optimization."""
    binary = ROOT / "target/pgo/pontoon-static"
    flags = [*os.environ.get("RUSTFLAGS", "").split(), *STATIC]
    run(ROOT / "bench/pgo", "--output", binary, env={"RUSTFLAGS": " ".join(flags)})
    return binary


def documents(binary: Path, directory: Path) -> None:
    """Generates the man pages and completion scripts."""
    run(binary, "man", directory / "man")
    for shell, name in [("bash", "pontoon"), ("zsh", "_pontoon"), ("fish", "pontoon.fish")]:
        (directory / shell).mkdir(parents=True)
        (directory / shell / name).write_text(run(binary, "completion", shell))


def archive(binary: Path, documented: Path, output: Path) -> None:
    """Writes the archive with the binary and its documentation."""
    name = output.name.removesuffix(".tar.gz")
    with tarfile.open(output, "w:gz", compresslevel=6) as tar:
        tar.add(binary, f"{name}/pontoon")
        tar.add(documented / "man", f"{name}/man")
        tar.add(documented, f"{name}/completions", filter=lambda entry: None if "/man" in entry.name else entry)
        for file in ["README.md", "LICENSE-APACHE", "LICENSE-MIT", "deploy/systemd"]:
            tar.add(ROOT / file, f"{name}/{Path(file).name}")


def install(source: Path, target: Path, mode: int = 0o644) -> None:
    """Copies a file, creating its parent directories."""
    target.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(source, target)
    target.chmod(mode)


def install_text(text: str, target: Path, mode: int = 0o644) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    target.write_text(text)
    target.chmod(mode)


def debian_files(binary: Path, documented: Path, tree: Path) -> None:
    """Lays out the files that the package installs."""
    systemd = ROOT / "deploy/systemd"
    install(binary, tree / "usr/bin/pontoon", 0o755)
    install(systemd / "pontoon-backup", tree / "usr/bin/pontoon-backup", 0o755)
    install(systemd / "pontoon.sysusers", tree / "usr/lib/sysusers.d/pontoon.conf")
    for unit in systemd.glob("*.service"):
        text = unit.read_text().replace("/usr/local/bin/", "/usr/bin/")
        install_text(text, tree / "lib/systemd/system" / unit.name)
    install(systemd / "pontoon-backup.timer", tree / "lib/systemd/system/pontoon-backup.timer")
    install(ROOT / "deploy/debian/pontoon.toml", tree / "etc/pontoon/pontoon.toml")
    install(systemd / "backup.env", tree / "etc/pontoon/backup.env", 0o600)
    install(systemd / "archive.env", tree / "etc/pontoon/archive.env", 0o600)
    install(documented / "bash/pontoon", tree / "usr/share/bash-completion/completions/pontoon")
    install(documented / "zsh/_pontoon", tree / "usr/share/zsh/vendor-completions/_pontoon")
    install(documented / "fish/pontoon.fish", tree / "usr/share/fish/vendor_completions.d/pontoon.fish")
    for page in (documented / "man").iterdir():
        packed = tree / "usr/share/man/man1" / f"{page.name}.gz"
        packed.parent.mkdir(parents=True, exist_ok=True)
        packed.write_bytes(gzip.compress(page.read_bytes(), mtime=0))
    for document in ["README.md", "LICENSE-APACHE", "LICENSE-MIT"]:
        install(ROOT / document, tree / "usr/share/doc/pontoon" / document)


def debian_package(binary: Path, documented: Path, version: str, architecture: Architecture, output: Path) -> None:
    with tempfile.TemporaryDirectory() as directory:
        tree = Path(directory) / "tree"
        tree.mkdir(mode=0o755)
        debian_files(binary, documented, tree)
        size = sum(file.stat().st_size for file in tree.rglob("*") if file.is_file()) >> 10
        control = (ROOT / "deploy/debian/control").read_text()
        control = control.format(version=version, architecture=architecture.debian, maintainer=MAINTAINER, size=size)
        install_text(control, tree / "DEBIAN/control")
        settings = ["pontoon.toml", "backup.env", "archive.env"]
        install_text("".join(f"/etc/pontoon/{name}\n" for name in settings), tree / "DEBIAN/conffiles")
        for script in ["postinst", "prerm", "postrm"]:
            install(ROOT / "deploy/debian" / script, tree / "DEBIAN" / script, 0o755)
        run("dpkg-deb", "--root-owner-group", "-Zxz", "--build", tree, output)


def entry(name: str, kind: bytes, mode: int, owner: int = 0, link: str = "") -> tarfile.TarInfo:
    info = tarfile.TarInfo(name)
    info.type, info.mode, info.linkname = kind, mode, link
    info.uid = info.gid = owner
    return info


def image_layer(binary: Path) -> bytes:
    """Returns the image layer: the binary, its links with etcd's names, /tmp and the data directories."""
    layer = io.BytesIO()
    with tarfile.open(fileobj=layer, mode="w") as tar:
        for directory in ["etc", "usr", "usr/local", "usr/local/bin", "var", "var/etcd", "var/lib", "var/lib/etcd"]:
            tar.addfile(entry(directory, tarfile.DIRTYPE, 0o755))
        tar.addfile(entry("tmp", tarfile.DIRTYPE, 0o1777))
        tar.addfile(entry("var/lib/pontoon", tarfile.DIRTYPE, 0o700, NOBODY))
        users = f"nobody:x:{NOBODY}:{NOBODY}:nobody:/:/sbin/nologin\n".encode()
        passwd = entry("etc/passwd", tarfile.REGTYPE, 0o644)
        passwd.size = len(users)
        tar.addfile(passwd, io.BytesIO(users))
        program = entry("usr/local/bin/pontoon", tarfile.REGTYPE, 0o755)
        program.size = binary.stat().st_size
        with binary.open("rb") as file:
            tar.addfile(program, file)
        for name in ["etcd", "etcdctl", "etcdutl"]:
            tar.addfile(entry(f"usr/local/bin/{name}", tarfile.SYMTYPE, 0o777, link="pontoon"))
    return layer.getvalue()


OWN_IMAGE: dict[str, Any] = {
    "User": f"{NOBODY}:{NOBODY}",
    "Env": ["PATH=/usr/local/bin", "PONTOON_DEFAULT_DATA_DIR=/var/lib/pontoon"],
    "Cmd": ["serve"],
    "WorkingDir": "/var/lib/pontoon",
    "Healthcheck": {"Test": ["CMD", "pontoon", "health"], "Interval": 2_000_000_000},
}
# Like etcd's image, it runs as root, and has no health check, which would fail with TLS or authentication.
ETCD_IMAGE: dict[str, Any] = {
    "User": "",
    "Env": ["PATH=/usr/local/bin", "PONTOON_FORMER_DATA_DIR=/var/lib/pontoon"],
    "Cmd": ["/usr/local/bin/etcd"],
    "WorkingDir": "/var/lib/etcd",
}


def image(binary: Path, version: str, architecture: Architecture, output: Path) -> None:
    """Writes two images for `docker load` that contain only the binary. One runs as nobody, and the other replaces
    etcd's image."""
    layer = image_layer(binary)
    images = {f"pontoon:{version}": OWN_IMAGE, f"pontoon/etcd:{version}": ETCD_IMAGE}
    configs = {tag: json.dumps(image_config(architecture, own, layer)).encode() for tag, own in images.items()}
    names = {tag: f"{hashlib.sha256(config).hexdigest()}.json" for tag, config in configs.items()}
    manifest = [{"Config": names[tag], "RepoTags": [tag], "Layers": ["layer.tar"]} for tag in images]
    contents = {names[tag]: config for tag, config in configs.items()}
    with tarfile.open(output, "w:gz", compresslevel=6) as tar:
        for name, content in {**contents, "layer.tar": layer, "manifest.json": json.dumps(manifest).encode()}.items():
            info = entry(name, tarfile.REGTYPE, 0o644)
            info.size = len(content)
            tar.addfile(info, io.BytesIO(content))


def image_config(architecture: Architecture, own: dict[str, Any], layer: bytes) -> dict[str, Any]:
    return {
        "architecture": architecture.debian,
        "os": "linux",
        "config": {
            **own,
            "Entrypoint": ["pontoon"],
            # Compose passes the anonymous volume of an earlier container on only if the image declares it.
            "Volumes": {"/var/lib/pontoon": {}},
            "ExposedPorts": {"2379/tcp": {}, "2380/tcp": {}},
        },
        "rootfs": {"type": "layers", "diff_ids": ["sha256:" + hashlib.sha256(layer).hexdigest()]},
    }


def linked_packages(metadata: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the packages that are linked into the binary, without build and test dependencies."""
    nodes = {node["id"]: node for node in metadata["resolve"]["nodes"]}
    found: set[str] = set()
    rest = [metadata["resolve"]["root"]]
    while rest:
        package = rest.pop()
        for dependency in nodes[package]["deps"]:
            is_linked = any(kind["kind"] is None for kind in dependency["dep_kinds"])
            if is_linked and dependency["pkg"] not in found:
                found.add(dependency["pkg"])
                rest.append(dependency["pkg"])
    packages = [package for package in metadata["packages"] if package["id"] in found]
    return sorted(packages, key=lambda package: (package["name"], package["version"]))


def bill_of_materials(version: str, output: Path) -> None:
    platform = ARCHITECTURES[0].target
    command = ["cargo", "metadata", "--locked", "--format-version", "1", "--filter-platform", platform]
    components = [
        {
            "type": "library",
            "name": package["name"],
            "version": package["version"],
            "purl": f"pkg:cargo/{package['name']}@{package['version']}",
            "licenses": [{"expression": (package["license"] or "NOASSERTION").replace("/", " OR ")}],
        }
        for package in linked_packages(json.loads(run(*command)))
    ]
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "pontoon", "version": version}},
        "components": components,
    }
    output.write_text(json.dumps(document, indent=1) + "\n")


def source_archive(version: str, output: Path) -> None:
    """Archives the last commit. Unlike a .crate file, this holds the whole workspace."""
    run("git", "archive", f"--prefix=pontoon-{version}/", "--output", output, "HEAD")


def checksums(directory: Path) -> None:
    files = sorted(file for file in directory.iterdir() if file.name != "SHA256SUMS")
    lines = [f"{hashlib.sha256(file.read_bytes()).hexdigest()}  {file.name}\n" for file in files]
    (directory / "SHA256SUMS").write_text("".join(lines))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0] if __doc__ else None)
    parser.add_argument("--profile", default="dist", help="Cargo profile; dev builds faster [dist]")
    parser.add_argument("--output", type=Path, default=ROOT / "dist", help="output directory, which is emptied first [dist]")
    names = [architecture.rust for architecture in ARCHITECTURES]
    parser.add_argument("--only", choices=names, help="build for only this architecture")
    parser.add_argument("--no-pgo", action="store_true", help="skip profile-guided optimization, which compiles twice")
    parser.add_argument("--binary", type=Path, help="package this static binary for this machine instead of building")
    options = parser.parse_args()
    if options.binary:
        if options.only not in (None, os.uname().machine):
            parser.error("--binary must be for this machine's architecture")
        options.only = os.uname().machine
    version = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]["version"]
    output: Path = options.output.absolute()
    shutil.rmtree(output, ignore_errors=True)
    output.mkdir(parents=True)
    documented: Path | None = None
    with tempfile.TemporaryDirectory() as work:
        native = [architecture for architecture in ARCHITECTURES if architecture.rust == os.uname().machine]
        others = [architecture for architecture in ARCHITECTURES if architecture not in native]
        for architecture in native + others:
            if options.only not in (None, architecture.rust):
                continue
            if missing := missing_tool(architecture):
                print(f"{architecture.rust} is skipped: it needs {missing}")
                continue
            use_pgo = architecture in native and options.profile in ("release", "dist") and not options.no_pgo
            if options.binary:
                binary = options.binary.resolve()
            else:
                binary = build_with_pgo() if use_pgo else build(architecture, options.profile)
            if documented is None:
                documented = Path(work) / "documents"
                # Only a native binary can generate them.
                documents(binary if architecture in native else build(native[0], options.profile), documented)
            stem = f"pontoon-{version}-linux-{architecture.rust}"
            archive(binary, documented, output / f"{stem}.tar.gz")
            image(binary, version, architecture, output / f"{stem}-image.tar.gz")
            package = output / f"pontoon_{version}_{architecture.debian}.deb"
            debian_package(binary, documented, version, architecture, package)
    source_archive(version, output / f"pontoon-{version}-source.tar.gz")
    bill_of_materials(version, output / f"pontoon-{version}.cdx.json")
    checksums(output)
    for file in sorted(output.iterdir()):
        print(f"{file.stat().st_size / 1e6:8.2f} MB  {file.name}")


if __name__ == "__main__":
    main()
