#!/usr/bin/env bash
# Are the packages in dist/ good? scripts/check-packages.sh [directory]
#
# In containers without a network: the Debian package is installed, used, installed again over changed settings, removed
# and purged; the image serves as nobody, with nothing but its volume to write to; and the one that takes the place of
# etcd's is started as kubeadm's manifest says: its command, certificates and probes.
set -euo pipefail
cd "$(dirname "$0")/.."
packages=$(realpath "${1:-dist}")

case $(uname -m) in
aarch64) debian=arm64 ;;
*) debian=amd64 ;;
esac
(cd "$packages" && sha256sum --quiet -c SHA256SUMS)
docker image inspect debian:trixie-slim >/dev/null 2>&1 || docker pull -q debian:trixie-slim >/dev/null 2>&1 ||
    scripts/standin-images.sh runtime

source=$(mktemp -d)
tar -xzf "$packages"/pontoon-*-source.tar.gz -C "$source" --strip-components 1
cargo tree --locked --manifest-path "$source/Cargo.toml" >/dev/null
rm -rf "$source"
echo "the source archive holds the whole workspace"

containers=()
finish() { [ ${#containers[@]} = 0 ] || docker rm -f "${containers[@]}" >/dev/null; }
trap finish EXIT
begin() { # NAME ARGUMENT…: a container that is removed in the end
    containers+=("$1")
    docker run -d --name "$@" >/dev/null
}
serves() { # CONTAINER
    for _ in $(seq 150); do
        ! docker exec "$1" pontoon health >/dev/null 2>&1 || return 0
        sleep 0.2
    done
    docker logs "$1" | tail -n 20
    return 1
}

begin pontoon-package --network none -v "$packages:/packages:ro" debian:trixie-slim sleep 600
inside() { docker exec -i pontoon-package sh -eu; }
inside <<END
dpkg -i /packages/pontoon_*_$debian.deb
test "\$(stat -c %U:%a /var/lib/pontoon)" = pontoon:700
su -s /bin/sh pontoon -c 'pontoon serve --config-file /etc/pontoon/pontoon.toml >/tmp/log 2>&1 & echo \$! >/tmp/pid'
END
serves pontoon-package
inside <<END
pontoon put hello world
pontoon-backup
ls pontoon-*.db
kill \$(cat /tmp/pid)
echo 'name = "mine"' >/etc/pontoon/pontoon.toml
dpkg -i /packages/pontoon_*_$debian.deb >/dev/null
test "\$(cat /etc/pontoon/pontoon.toml)" = 'name = "mine"'
dpkg -r pontoon >/dev/null
test ! -e /usr/bin/pontoon
test -e /etc/pontoon/pontoon.toml
dpkg -P pontoon
test ! -e /etc/pontoon/pontoon.toml
test -d /var/lib/pontoon/data
END
echo "the Debian package installs, serves, keeps settings, and goes"

docker load -qi "$packages"/pontoon-*-linux-"$(uname -m)"-image.tar.gz
version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml | head -n 1)
begin pontoon-image --network none --read-only --cap-drop ALL -v /var/lib/pontoon "pontoon:$version"
serves pontoon-image
docker exec pontoon-image etcdctl put hello world >/dev/null
test "$(docker exec pontoon-image pontoon get hello --print-value-only)" = world
# The image has S3 support, and CAs for it. Nothing listens on this port.
refusal=$(docker exec -e AWS_ACCESS_KEY_ID=test -e AWS_SECRET_ACCESS_KEY=test -e AWS_ENDPOINT_URL=https://127.0.0.1:1 \
    pontoon-image pontoon archive status s3://bucket 2>&1 || true)
[[ $refusal == *"Connection refused"* ]] || { echo "$refusal" && exit 1; }
echo "the image serves as nobody: $(docker image inspect -f '{{.Size}}' "pontoon:$version" | awk '{printf "%.1f MB", $1 / 1e6}')"
scripts/check-etcd-commands.sh "pontoon:$version" "pontoon/etcd:$version"
scripts/check-image-swap.sh "pontoon/etcd:$version"

# As `kubeadm init` makes them, readable by root alone.
certificates=$(mktemp -d)
trap 'finish; rm -rf "$certificates"' EXIT
certificate() { # NAME USAGE
    openssl req -newkey rsa:2048 -nodes -keyout "$certificates/$1.key" -out "$certificates/$1.csr" -subj "/CN=$1"
    printf 'extendedKeyUsage=%s\nsubjectAltName=DNS:localhost,IP:127.0.0.1' "$2" >"$certificates/extensions"
    openssl x509 -req -in "$certificates/$1.csr" -CA "$certificates/ca.crt" -CAkey "$certificates/ca.key" -CAcreateserial \
        -days 365 -extfile "$certificates/extensions" -out "$certificates/$1.crt"
}
{
    openssl req -x509 -newkey rsa:2048 -nodes -days 3650 -subj /CN=etcd-ca \
        -keyout "$certificates/ca.key" -out "$certificates/ca.crt"
    certificate server serverAuth,clientAuth
    certificate peer serverAuth,clientAuth
    certificate apiserver-etcd-client clientAuth
} 2>/dev/null
# This machine's address is the one of the loopback.
mapfile -t flags < <(sed -n 's/^    - \(--.*\)/\1/p' deploy/kubernetes/kubeadm/etcd.yaml | sed 's/10\.0\.0\.10/127.0.0.1/g')
image=$(sed -n 's/^    image: //p' deploy/kubernetes/kubeadm/etcd.yaml)
begin pontoon-kubeadm --network none -v "$certificates:/etc/kubernetes/pki/etcd:ro" -v /var/lib/etcd \
    --entrypoint etcd "$image" "${flags[@]}"
probe() { # PATH: as the kubelet asks
    docker run --rm --network container:pontoon-kubeadm debian:trixie-slim bash -c \
        "exec 3<>/dev/tcp/127.0.0.1/2381 && printf 'GET $1 HTTP/1.0\r\n\r\n' >&3 && head -n 1 <&3 | grep -q ' 200 '" 2>/dev/null
}
for _ in $(seq 60); do ! probe /readyz || break; done
probe /readyz
probe /livez
pki=/etc/kubernetes/pki/etcd
as_apiserver() {
    docker exec pontoon-kubeadm etcdctl --endpoints https://127.0.0.1:2379 --cacert "$pki/ca.crt" \
        --cert "$pki/apiserver-etcd-client.crt" --key "$pki/apiserver-etcd-client.key" "$@"
}
as_apiserver put /registry/health ok >/dev/null
test "$(as_apiserver get /registry/health --print-value-only)" = ok
if docker exec pontoon-kubeadm etcdctl --endpoints https://127.0.0.1:2379 --cacert "$pki/ca.crt" get / >/dev/null 2>&1; then
    echo "the member accepted a client without a certificate"
    exit 1
fi
echo "kubeadm's manifest starts a member that its probes and its API server find well"
