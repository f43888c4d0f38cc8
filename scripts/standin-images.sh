#!/usr/bin/env bash
# Makes look-alikes of the base images that the Dockerfile names, where no image can be pulled: Debian from its
# packages, this machine's Rust toolchain, and the dependencies of Cargo.lock, so that the image is built without a
# network. Dependencies that were built here for tests (profile dev) come along built. With a normal registry none of this is needed, and images that are there already are left alone; only a
# look-alike that was made for other dependencies or another toolchain is made anew.
# With the argument `runtime`, only Debian is made.
set -euo pipefail
cd "$(dirname "$0")/.."

label=pontoon.standin
cargo_home=${CARGO_HOME:-$HOME/.cargo}
have() { docker image inspect "$1" >/dev/null 2>&1; }
# Which inputs a look-alike was made for; nothing for a real image.
made_for() {
    docker image inspect -f "{{.Config.Env}}" "$1" 2>/dev/null | grep -q CARGO_NET_OFFLINE=true || return 0
    echo "of $(docker image inspect -f "{{index .Config.Labels \"$label\"}}" "$1")"
}

inputs=$({ rustc -vV; cat Cargo.lock "$0"; } | sha256sum | cut -c 1-16)
missing_slim=$(have debian:trixie-slim || echo yes)
missing_rust=$(have rust:1-trixie || echo yes)
if [ "${1:-}" = runtime ]; then
    missing_rust=
elif [ -n "$(made_for rust:1-trixie)" ] && [ "$(made_for rust:1-trixie)" != "of $inputs" ]; then
    docker rmi -f rust:1-trixie >/dev/null
    missing_rust=yes
fi
[ -n "$missing_slim$missing_rust" ] || exit 0

export DEBIAN_FRONTEND=noninteractive
command -v mmdebstrap >/dev/null || { apt-get update -q && apt-get install -yq --no-install-recommends mmdebstrap; } >/dev/null </dev/null
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
# This machine's own sources may be those of another release.
sources='deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian trixie main'

# A minimal Debian, which names no package mirror.
debian() {
    local dir=$1 packages=$2
    mmdebstrap --quiet --variant=minbase --include="$packages" trixie "$dir" "$sources"
    find "$dir" -path '*/etc/apt/sources.list*' -type f -delete
    rm -rf "$dir"/var/lib/apt/lists/* "$dir"/var/cache/apt/*
}

if [ -n "$missing_slim" ]; then
    debian "$work/slim" ca-certificates
    tar -C "$work/slim" -c . | docker import --change "LABEL $label=$inputs" --change 'CMD ["bash"]' - debian:trixie-slim
fi
if [ -n "$missing_rust" ]; then
    rust=$work/rust
    debian "$rust" gcc,libc6-dev,ca-certificates,python3
    mkdir -p "$rust/usr/local/rust" "$rust/$cargo_home" "$rust/src/target/debug"
    cp -a "$(rustc --print sysroot)"/{bin,lib,libexec} "$rust/usr/local/rust/"
    cargo fetch --locked --quiet
    # At the same place as here, as cargo knows what is built by the path of its source.
    cp -a "$cargo_home/registry" "$rust/$cargo_home/"
    if [ -d target/debug/build ]; then
        tar -C target/debug --exclude 'pontoon*' -c build | tar -C "$rust/src/target/debug" -x
    fi
    tar -C "$rust" -c . | docker import \
        --change "LABEL $label=$inputs" \
        --change 'ENV PATH=/usr/local/rust/bin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin' \
        --change "ENV CARGO_HOME=$cargo_home" \
        --change 'ENV CARGO_NET_OFFLINE=true' \
        --change 'ENV CARGO_INCREMENTAL=0' - rust:1-trixie
fi
