#!/usr/bin/env bash
# Installs the programs that `just check`, `just test-extended` and `just test-kubernetes` need, except
# Rust and Docker. Debian packages are installed system-wide, and everything else in target/tools.
set -euo pipefail
cd "$(dirname "$0")/.."
tools=$PWD/target/tools
PATH=$tools/bin:$PATH

packages=(
    etcd-server etcd-client              # the reference implementation
    golang-go golang-etcd-server-dev     # etcd's Go client
    protobuf-compiler libprotobuf-dev    # builds the etcd-client crate
    chromium chromium-driver             # drives the web page
    e2fsprogs iproute2 nftables strace   # fault injection
    containernetworking-plugins iptables # the pod network of the Kubernetes tests
    bsdutils curl jq openssh-client openssl python3-venv shellcheck
)
# Docker's own packages bring a containerd that conflicts with Debian's.
command -v containerd >/dev/null || packages+=(containerd)
if ! dpkg -s "${packages[@]}" >/dev/null 2>&1; then
    sudo=()
    [ "$(id -u)" = 0 ] || sudo=(sudo)
    "${sudo[@]}" apt-get update -q >/dev/null
    "${sudo[@]}" env DEBIAN_FRONTEND=noninteractive \
        apt-get install -yq --no-install-recommends "${packages[@]}" >/dev/null
fi

mkdir -p "$tools/bin"
python3 -m venv "$tools/python"
"$tools/python/bin/pip" install -q --no-input mypy==1.18.2 ruff==0.14.0 PyYAML==6.0.2 types-PyYAML==6.0.12.20250915
# An OTLP collector for the tracing tests.
"$tools/python/bin/pip" install -q --no-input ddapm-test-agent==1.69.1
ln -sf "$tools"/python/bin/{ddapm-test-agent,mypy,ruff} "$tools/bin/"

# conda-forge has prebuilt binaries. Building them from source takes several minutes.
for tool in just cargo-deny; do
    if command -v "$tool" >/dev/null; then
        continue
    elif command -v micromamba >/dev/null && micromamba create -qy -p "$tools/$tool" -c conda-forge "$tool"; then
        ln -sf "$tools/$tool/bin/$tool" "$tools/bin/"
    else
        cargo install --locked --root "$tools" "$tool"
    fi
done

# The archive tests use `rclone serve s3`, which is newer than the rclone in Debian 12.
if [[ $(rclone serve s3 --help 2>/dev/null) != *--auth-key* ]]; then
    micromamba create -qy -p "$tools/rclone" -c conda-forge rclone ||
        { echo "install rclone 1.65 or later, or micromamba" >&2 && exit 1; }
    ln -sf "$tools/rclone/bin/rclone" "$tools/bin/"
fi

# Helm, and the test cluster for the chart. Kubernetes 1.34 still runs on cgroup v1 and Debian 12's containerd.
if [ ! -x "$tools/bin/kubelet" ]; then
    micromamba create -qy -p "$tools/kubernetes" -c conda-forge \
        kubernetes-{client,node,server}=1.34 kubernetes-helm=4 coredns ||
        { echo "cannot install Kubernetes and Helm: this needs micromamba" >&2 && exit 1; }
    ln -sf "$tools"/kubernetes/bin/{coredns,helm,kubectl,kubelet,kube-{apiserver,controller-manager,proxy,scheduler}} \
        "$tools/bin/"
fi
