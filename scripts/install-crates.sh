#!/usr/bin/env bash
# Packages every crate, and checks that each library compiles alone. Then installs the server from the packages,
# outside the checkout, as target/crates/bin/pontoon. All builds use the `dev` profile.
set -euo pipefail
cd "$(dirname "$0")/.."

version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
libraries=(pontoon-{archive,cli,client,proto,store,transport})
output=$PWD/target/crates

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

rm -rf "$output"
scripts/copy-dependencies.sh "$output"
export CARGO_TARGET_DIR=$output CARGO_INCREMENTAL=0

# Cargo's verification would compile each library with its dependencies, and the server a second time.
cargo package --workspace --locked --allow-dirty --no-verify

cd "$work"
for crate in pontoon "${libraries[@]}"; do
    tar -xzmf "$output/package/$crate-$version.crate"
done
# The unpacked libraries replace those of crates.io. All other dependencies keep the versions of the packaged lock files.
patches=()
for crate in "${libraries[@]}"; do
    patches+=(--config "patch.crates-io.$crate.path='$work/$crate-$version'")
done
# In the server, a library could rely on a feature that only another crate enables.
for crate in "${libraries[@]}"; do
    cargo check --manifest-path "$crate-$version/Cargo.toml" "${patches[@]}" --config profile.dev.debug=false
done
cargo update --manifest-path "pontoon-$version/Cargo.toml" "${patches[@]}" --workspace
cargo install --path "pontoon-$version" "${patches[@]}" --locked --debug --root "$output"
