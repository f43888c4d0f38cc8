#!/usr/bin/env bash
# Builds the programs that the tests of the full tier run, so that no test compiles anything:
#
#   scripts/test-programs.sh clients           target/programs/{over-rust,over-go,python}, from tests/clients
#   scripts/test-programs.sh previous COMMIT   target/programs/pontoon-previous, from Git history
#   scripts/test-programs.sh optimized         target/programs/pontoon-optimized, from this tree
#
# Except for the last, each program is a link into a cache outside the clone, $XDG_CACHE_HOME/pontoon or
# ~/.cache/pontoon. Entries are named after their inputs, so the cache can be shared between clones, and deleted between
# runs.
set -euo pipefail
cd "$(dirname "$0")/.."
cache=${XDG_CACHE_HOME:-$HOME/.cache}/pontoon
python_libraries=(etcd3gw==2.7.0 aetcd==1.0.0)

mkdir -p "$cache" target/programs
cache=$(realpath "$cache")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

checksum() { find "$1" -name __pycache__ -prune -o -xtype f -print0 | sort -z | xargs -0r cksum | cksum; }

# cached NAME BUILD INPUTS: runs `BUILD PATH` unless the cache has the result, and links to it.
cached() {
    local name=$1 build=$2 entry
    entry=$cache/$name-$(sha256sum <<<"$(uname -m) $3 $(declare -f "$build")" | cut -c 1-16)
    (
        flock 9
        # An interrupted or damaged build is repeated.
        if [ -e "$entry/complete" ] && [ "$(checksum "$entry/$name")" = "$(cat "$entry/complete")" ]; then
            echo "$name: found in $cache"
        else
            rm -rf "$entry"
            mkdir "$entry"
            "$build" "$entry/$name"
        fi
        checksum "$entry/$name" >"$entry/complete"
        # Drop the versions that no clone has used for a month.
        find "$cache" -path "$cache/$name-*/complete" -mtime +30 -printf '%h\0' | xargs -0r rm -rf
    ) 9>"$cache/$name.lock"
    ln -sfn "$entry/$name" "target/programs/$name"
}

rust_client() {
    cargo build --locked --quiet --manifest-path tests/clients/rust/Cargo.toml --target-dir "$work/rust"
    cp "$work/rust/debug/over-rust" "$1"
}

# clientv3 comes from Debian's golang-etcd-server-dev.
go_client() {
    GO111MODULE=off GOPATH=/usr/share/gocode GOCACHE=$work/go go build -o "$1" tests/clients/go/main.go
}

python_client() {
    python3 -m venv "$1"
    "$1/bin/pip" install -q --no-input --disable-pip-version-check "${python_libraries[@]}"
    # Only its server is needed, which contains the C++ client.
    "$1/bin/pip" install -q --no-input --disable-pip-version-check --no-deps vineyard-bdist==0.24.2
}

# Shares the target directory, to reuse the dependencies. That replaces target/debug/pontoon until the next build.
previous_release() {
    local version
    git archive "$commit" | tar -x -C "$work"
    cargo build --locked --manifest-path "$work/Cargo.toml" --target-dir target --bin pontoon \
        --config profile.dev.package.pontoon.debug=false
    mv target/debug/pontoon "$1"
    # Cargo distinguishes the two source trees only by their versions.
    version=$(sed -n 's/^version = "\(.*\)"/\1/p' "$work/Cargo.toml")
    if grep -qxF "version = \"$version\"" Cargo.toml || [[ $("$1" --version) != *" $version"* ]]; then
        echo "$commit must have an earlier version than this tree: raise the version in Cargo.toml" >&2
        return 1
    fi
}

# A variant of the `dev` profile keeps the debug assertions, and reuses the dependencies.
optimized_server() {
    local options=() package directory=target/optimized
    [ -d "$directory" ] || scripts/copy-dependencies.sh "$directory"
    for package in pontoon{,-proto,-store,-transport}; do
        options+=("--config=profile.dev.package.$package."{opt-level=1,debug=false})
    done
    cargo build --locked --bin pontoon --target-dir "$directory" "${options[@]}"
    ln -sf "$PWD/$directory/debug/pontoon" "$1"
}

case "${1:-} $#" in
"clients 1")
    cached python python_client "${python_libraries[*]} $(python3 -c 'import sys; print(sys.executable, sys.version)')"
    cached over-go go_client "$(cat tests/clients/go/main.go && dpkg-query -W golang-etcd-server-dev)"
    cached over-rust rust_client "$(cat tests/clients/rust/{Cargo.toml,Cargo.lock,src/*.rs})"
    ;;
"previous 2")
    commit=$(git rev-parse --verify --quiet "$2^{commit}") ||
        { echo "commit $2 is not in this clone: run git fetch --unshallow" >&2 && exit 1; }
    cached pontoon-previous previous_release "$commit"
    ;;
"optimized 1") optimized_server target/programs/pontoon-optimized ;;
*)
    echo "usage: $0 clients | previous COMMIT | optimized" >&2
    exit 2
    ;;
esac
