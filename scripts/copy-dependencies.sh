#!/usr/bin/env bash
# Copies the third-party dependencies that were compiled for the tests into another Cargo target directory, so that a
# build there neither repeats them nor locks the tests out of target/debug.
#
#   scripts/copy-dependencies.sh DIRECTORY
set -euo pipefail
mkdir -p "${1:?usage: $0 DIRECTORY}/debug"
source=$(dirname "$0")/../target/debug
[ -d "$source/build" ] || exit 0
# Cargo's own lock keeps other builds out during the copy.
flock "$source/.cargo-build-lock" tar -C "$source" --exclude 'pontoon*' -c build | tar -C "$1/debug" -x
