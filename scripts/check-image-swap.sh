#!/usr/bin/env bash
# Checks that the image that replaces etcd's finds existing data, and keeps new data when its container is replaced.
# The containers have no network.
#
#   scripts/check-image-swap.sh IMAGE
set -euo pipefail
image=${1:?usage: $0 IMAGE}
etcd=$(realpath "$(dirname "$0")/../target/tools/etcd-3.5")
container=pontoon-image-swap-$$
work=$(mktemp -d)
trap 'docker rm -fv "$container" >/dev/null 2>&1; rm -rf "$work"' EXIT

# exchange PREVIOUS NEXT DOCKER_ARGUMENT...: runs a member in a new container, checks a key, and sets it.
exchange() {
    docker run -d --name "$container" --network none "${@:3}" >/dev/null
    local found
    found=$(docker exec "$container" etcdctl --command-timeout=60s get key --print-value-only)
    [ "$found" = "$1" ] || { echo "read '$found' instead of '$1' with: ${*:3}" >&2 && exit 1; }
    docker exec "$container" etcdctl put key "$2" >/dev/null
    docker stop "$container" >/dev/null
    docker rm -v "$container" >/dev/null
}

[ "$(docker image inspect -f '{{.Config.Healthcheck}}' "$image")" = "<nil>" ]

# A volume that etcd has used, with its default directory and with a relative one.
for flag in --name=default --data-dir=data; do
    volume=(-v "$work/etcd$flag:/var/lib/etcd")
    mkdir "$work/etcd$flag"
    (cd "$work/etcd$flag" && unshare --net bash -ec "ip link set lo up
        '$etcd/etcd' $flag 2>/dev/null &
        '$etcd/etcdctl' put key etcd >/dev/null; kill \$!; wait")
    exchange etcd first "${volume[@]}" "$image" etcd "$flag"
    exchange first second "${volume[@]}" "$image" etcd "$flag"
done

# An empty volume in etcd's place, and one in the place of earlier releases.
for mount in /var/lib/etcd /var/lib/pontoon; do
    volume=(-v "$work/empty-${mount##*/}:$mount")
    exchange "" first "${volume[@]}" "$image"
    exchange first second "${volume[@]}" "$image"
done
# The data of an earlier release is found even if there is a volume in etcd's place too.
exchange second third "${volume[@]}" -v "$work/unused:/var/lib/etcd" "$image"
docker run --rm "$image" etcdutl version >/dev/null 2>&1
echo "$image finds the data of etcd and of earlier releases"
