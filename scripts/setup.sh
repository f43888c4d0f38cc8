#!/usr/bin/env bash
# Installs the programs that the checks and tests need, except Rust and Docker. Debian packages are installed
# system-wide, and everything else in target/tools.
#
#   scripts/setup.sh just     only just
#   scripts/setup.sh gate     also the linters and etcd 3.5, which is enough for .ci/run
#   scripts/setup.sh [full]   everything
set -euo pipefail
cd "$(dirname "$0")/.."
tier=${1:-full}
[[ $tier =~ ^(just|gate|full)$ ]] || { echo "usage: $0 [just | gate | full]" >&2 && exit 2; }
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

apt_get() {
    local sudo=()
    [ "$(id -u)" = 0 ] || sudo=(sudo)
    "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive apt-get -q "$@" >/dev/null
}

from_debian() {
    dpkg -s "$@" >/dev/null 2>&1 || { apt_get update && apt_get install -y --no-install-recommends "$@"; }
}

# in_debian_13 FUNCTION: runs it in a temporary directory, with `apt_get_13` for the packages of Debian 13.
in_debian_13() (
    from_debian debian-archive-keyring
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    cd "$work"
    mkdir -p lists/partial cache "$tools/etcd-3.5"
    printf '%s [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian trixie main\n' \
        deb deb-src >sources.list
    apt_get_13 update
    "$1"
)

apt_get_13() {
    apt-get -qq -o Dir::Etc::SourceList="$PWD/sources.list" -o Dir::Etc::SourceParts=- -o Dir::State::Lists="$PWD/lists" \
        -o Dir::Cache="$PWD/cache" -o Acquire::Languages=none -o APT::Sandbox::User="$(id -un)" "$@"
}

# The reference for the command line and the settings. Debian 12 has only 3.4.
unpack_etcd() {
    apt_get_13 download etcd-server/trixie etcd-client/trixie
    for package in *.deb; do
        dpkg-deb -x "$package" root
    done
    mv root/usr/bin/{etcd,etcdctl,etcdutl} "$tools/etcd-3.5/"
}

# etcd publishes its alerts as Jsonnet, in its source tree.
render_etcd_alerts() {
    apt_get_13 source --download-only etcd
    tar -xf etcd_*.orig.tar.* --strip-components 1 --wildcards '*/contrib/mixin'
    jsonnet -e '(import "contrib/mixin/mixin.libsonnet").prometheusAlerts' -o "$tools/etcd-3.5/alerts.json"
}

install_rust_tool just
[ "$tier" != just ] || exit 0

from_debian golang-go python3-venv shellcheck
python3 -m venv "$tools/python"
"$tools/python/bin/pip" install -q --no-input mypy==1.18.2 ruff==0.14.0 PyYAML==6.0.2 types-PyYAML==6.0.12.20250915
ln -sf "$tools"/python/bin/{mypy,ruff} "$tools/bin/"
install_rust_tool cargo-deny
command -v actionlint >/dev/null || from_conda actionlint actionlint
[ -x "$tools/etcd-3.5/etcdutl" ] || in_debian_13 unpack_etcd
[ "$tier" != gate ] || exit 0

packages=(
    etcd-server etcd-client              # the reference implementation
    golang-etcd-server-dev               # etcd's Go client
    protobuf-compiler libprotobuf-dev    # builds the etcd-client crate
    chromium chromium-driver             # drives the web page
    faketime                             # wrong clocks
    e2fsprogs iproute2 nftables strace   # fault injection
    containernetworking-plugins iptables # the pod network of the Kubernetes tests
    valgrind                             # counts instructions
    bsdutils curl jq jsonnet openssh-client openssl systemd
)
# Docker's own packages bring a containerd that conflicts with Debian's.
command -v containerd >/dev/null || packages+=(containerd)
from_debian "${packages[@]}"
[ -f "$tools/etcd-3.5/alerts.json" ] || in_debian_13 render_etcd_alerts

# Unpack promtool instead of installing it: in Debian 12, its package would also start a Prometheus server.
if ! command -v promtool >/dev/null; then
    apt_get update
    download=$(mktemp -d)
    # As root, apt downloads as another user.
    [ "$(id -u)" != 0 ] || chown _apt "$download"
    (cd "$download" && { apt-get download -qq promtool 2>/dev/null || apt-get download -qq prometheus; })
    dpkg-deb --fsys-tarfile "$download"/*.deb | tar -x -C "$tools/bin" --strip-components 3 ./usr/bin/promtool
    rm -rf "$download"
fi

# An OTLP collector for the tracing tests.
"$tools/python/bin/pip" install -q --no-input ddapm-test-agent==1.69.1
ln -sf "$tools/python/bin/ddapm-test-agent" "$tools/bin/"

# The README uses grpcurl.
command -v grpcurl >/dev/null || from_conda grpcurl grpcurl
# The archive tests use `rclone serve s3`, which is newer than the rclone in Debian 12.
[[ $(rclone serve s3 --help 2>/dev/null) == *--auth-key* ]] || from_conda rclone rclone
# Helm, and the test cluster for the chart. Kubernetes 1.34 still runs on cgroup v1 and Debian 12's containerd.
[ -x "$tools/bin/kubeadm" ] || from_conda "$(echo kubernetes-{client,node,server}=1.34) kubernetes-helm=4 coredns" \
    kubelet coredns helm kubeadm kubectl kube-{apiserver,controller-manager,proxy,scheduler}
# The newest API server, which needs no node.
[ -x "$tools/kubernetes-latest/bin/kube-apiserver" ] ||
    micromamba create -qy -p "$tools/kubernetes-latest" -c conda-forge kubernetes-server
