#!/usr/bin/env bash
# Runs a cluster with the server that scripts/install-crates.sh has installed.
set -euo pipefail
cd "$(dirname "$0")/.."

pontoon=$PWD/target/crates/bin/pontoon
# Below the ports of the other tests. From port 10000 on, the next members are 10 and 20 ports higher.
base_port=11900

work=$(mktemp -d)
cluster=
finish() {
    if [ -n "$cluster" ] && kill "$cluster" 2>/dev/null; then
        wait "$cluster" || true
    fi
    rm -rf "$work"
}
trap finish EXIT

cd "$work"
"$pontoon" cluster --base-port $base_port >cluster.log 2>&1 &
cluster=$!
deadline=$((SECONDS + 60))
until grep -qs "is ready" cluster.log; do
    if ! kill -0 "$cluster" 2>/dev/null || ((SECONDS > deadline)); then
        echo "the cluster did not start: $(cat cluster.log)" >&2
        exit 1
    fi
    sleep 0.1
done
"$pontoon" put hello world --endpoints 127.0.0.1:$base_port
test "$("$pontoon" get hello --print-value-only --endpoints 127.0.0.1:$((base_port + 20)))" = world
echo "the packaged server installs and runs a cluster"
