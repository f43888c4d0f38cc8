#!/usr/bin/env bash
# Checks that images accept the commands that Compose files and Testcontainers use for etcd's image. The containers
# have no network.
#
#   scripts/check-etcd-commands.sh IMAGE...
set -euo pipefail
[ $# -gt 0 ] || { echo "usage: $0 IMAGE..." >&2 && exit 2; }

container=pontoon-etcd-command-$$
remove_container() { docker rm -fv "$container" >/dev/null 2>&1 || true; }
trap remove_container EXIT

fail() {
    docker logs --tail 20 "$container" >&2
    echo "$1" >&2
    exit 1
}

# Waits for the same log field as Testcontainers for Node.
await_serving() {
    local deadline=$((SECONDS + 60))
    until [[ $(docker logs "$container" 2>&1) == *'"status":"SERVING"'* ]]; do
        [ "$(docker inspect -f '{{.State.Running}}' "$container")" = true ] || fail "the member exited"
        ((SECONDS < deadline)) || fail "the member did not log that it is serving"
        sleep 0.1
    done
}

# check IMAGE PROGRAM [FLAG...]
check() {
    docker run -d --name "$container" --network none "$@" >/dev/null
    await_serving
    docker exec "$container" etcdctl put hello world >/dev/null
    local value
    value=$(docker run --rm --network "container:$container" "$1" etcdctl get hello --print-value-only)
    [ "$value" = world ] || fail "read '$value' instead of 'world'"
    docker stop "$container" >/dev/null
    [ "$(docker wait "$container")" = 0 ] || fail "the member did not shut down gracefully"
    remove_container
    echo "$1 runs $2"
}

for image in "$@"; do
    check "$image" etcd --name test \
        --{listen,advertise}-client-urls=http://0.0.0.0:2379 --{listen,initial-advertise}-peer-urls=http://0.0.0.0:2380
    check "$image" /usr/local/bin/etcd
done
