#!/usr/bin/env bash
# Packages and verifies every crate. Then installs the server from the packages, outside the checkout, and runs a
# cluster with it. All builds use the `dev` profile, and target/crates keeps the compiled dependencies between runs.
set -euo pipefail
cd "$(dirname "$0")/.."

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
libraries=(pontoon-{archive,cli,client,proto,store,transport})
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

# Cargo verifies the packages against a temporary registry in the target directory, and assumes that a version in a
# registry never changes. A new path for each run, and the removal of our own artifacts, rule out stale code.
mkdir -p target/crates
ln -s "$PWD/target/crates" "$work/target"
export CARGO_TARGET_DIR=$work/target CARGO_INCREMENTAL=0
cargo clean --quiet --package=pontoon{,-test,-test-macro} "${libraries[@]/#/--package=}"
cargo package --workspace --locked --allow-dirty

cd "$work"
for crate in pontoon "${libraries[@]}"; do
    tar -xzmf "target/package/$crate-$version.crate"
done
# The unpacked libraries replace those of crates.io. All other dependencies keep the versions of the packaged lock file.
patches=()
for crate in "${libraries[@]}"; do
    patches+=(--config "patch.crates-io.$crate.path='$work/$crate-$version'")
done
cargo update --manifest-path "pontoon-$version/Cargo.toml" "${patches[@]}" --workspace
cargo install --path "pontoon-$version" "${patches[@]}" --locked --debug --root .

bin/pontoon cluster --base-port $base_port >cluster.log 2>&1 &
cluster=$!
deadline=$((SECONDS + 60))
until grep -qs "is ready" cluster.log; do
    if ! kill -0 "$cluster" 2>/dev/null || ((SECONDS > deadline)); then
        echo "the cluster did not start: $(cat cluster.log)" >&2
        exit 1
    fi
    sleep 0.1
done
bin/pontoon put hello world --endpoints 127.0.0.1:$base_port
test "$(bin/pontoon get hello --print-value-only --endpoints 127.0.0.1:$((base_port + 20)))" = world
echo "the packaged server installs and runs a cluster"
