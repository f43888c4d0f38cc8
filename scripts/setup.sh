#!/usr/bin/env bash
# Installs the programs that `just check` and `just test-extended` need, except Rust and Docker. Debian packages are
# installed system-wide, and everything else in target/tools. `scripts/setup.sh just` installs only just.
set -euo pipefail
cd "$(dirname "$0")/.."
tools=$PWD/target/tools
PATH=$tools/bin:$PATH
mkdir -p "$tools/bin"

# from_conda "PACKAGE..." PROGRAM...
from_conda() {
    local packages prefix=$tools/$2 program
    read -ra packages <<<"$1"
    micromamba create -qy -p "$prefix" -c conda-forge "${packages[@]}" ||
        { echo "cannot install $1: this needs micromamba" >&2 && return 1; }
    for program in "${@:2}"; do
        ln -sf "$prefix/bin/$program" "$tools/bin/"
    done
}

# conda-forge has prebuilt binaries. Building them from source takes several minutes.
install_rust_tool() {
    command -v "$1" >/dev/null || from_conda "$1" "$1" || cargo install --locked --root "$tools" "$1"
}

install_rust_tool just
[ "${1:-}" != just ] || exit 0

packages=(
    etcd-server etcd-client              # the reference implementation
    golang-go golang-etcd-server-dev     # etcd's Go client
    protobuf-compiler libprotobuf-dev    # builds the etcd-client crate
    chromium chromium-driver             # drives the web page
    e2fsprogs iproute2 nftables strace   # fault injection
    containernetworking-plugins iptables # the pod network of the Kubernetes tests
    valgrind                             # counts instructions
    bsdutils curl jq openssh-client openssl python3-venv shellcheck systemd
)
# Docker's own packages bring a containerd that conflicts with Debian's.
command -v containerd >/dev/null || packages+=(containerd)
if ! dpkg -s "${packages[@]}" >/dev/null 2>&1 || ! command -v promtool >/dev/null; then
    sudo=()
    [ "$(id -u)" = 0 ] || sudo=(sudo)
    "${sudo[@]}" apt-get update -q >/dev/null
    "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive \
        apt-get install -yq --no-install-recommends "${packages[@]}" >/dev/null
fi

# Unpack promtool instead of installing it: in Debian 12, its package would also start a Prometheus server.
if ! command -v promtool >/dev/null; then
    download=$(mktemp -d)
    # As root, apt downloads as another user.
    [ "$(id -u)" != 0 ] || chown _apt "$download"
    (cd "$download" && { apt-get download -qq promtool 2>/dev/null || apt-get download -qq prometheus; })
    dpkg-deb --fsys-tarfile "$download"/*.deb | tar -x -C "$tools/bin" --strip-components 3 ./usr/bin/promtool
    rm -rf "$download"
fi

python3 -m venv "$tools/python"
"$tools/python/bin/pip" install -q --no-input mypy==1.18.2 ruff==0.14.0 PyYAML==6.0.2 types-PyYAML==6.0.12.20250915
# An OTLP collector for the tracing tests.
"$tools/python/bin/pip" install -q --no-input ddapm-test-agent==1.69.1
ln -sf "$tools"/python/bin/{ddapm-test-agent,mypy,ruff} "$tools/bin/"

install_rust_tool cargo-deny
command -v actionlint >/dev/null || from_conda actionlint actionlint
# The archive tests use `rclone serve s3`, which is newer than the rclone in Debian 12.
[[ $(rclone serve s3 --help 2>/dev/null) == *--auth-key* ]] || from_conda rclone rclone
# Helm, and the test cluster for the chart. Kubernetes 1.34 still runs on cgroup v1 and Debian 12's containerd.
[ -x "$tools/bin/kubelet" ] || from_conda "$(echo kubernetes-{client,node,server}=1.34) kubernetes-helm=4 coredns" \
    kubelet coredns helm kubectl kube-{apiserver,controller-manager,proxy,scheduler}
