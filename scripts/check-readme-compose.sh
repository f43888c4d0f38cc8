#!/usr/bin/env bash
# Runs the README's first section exactly as printed, with the image in PONTOON_IMAGE. It needs grpcurl, and the
# README's ports on 127.0.0.1.
set -euo pipefail
cd "$(dirname "$0")/.."
: "${PONTOON_IMAGE:?name the image to test}"
export COMPOSE_PROJECT_NAME=pontoon-readme

if ! docker compose version >/dev/null 2>&1; then
    # Compose 1 is a separate command, and its `exec` needs an option to run without a terminal.
    docker() {
        case "$1 $2" in
        "compose exec") docker-compose exec -T "${@:3}" ;;
        compose*) docker-compose "${@:2}" ;;
        *) command docker "$@" ;;
        esac
    }
    export -f docker
fi

# Prints the shell block with this number.
block() { awk -v wanted="$1" '/^```/ { inside = /^```sh/ && ++count == wanted; next } inside' README.md; }

fail() {
    echo "$1" >&2
    exit 1
}

# await WHAT COMMAND...
await() {
    local limit=$((SECONDS + 90))
    until "${@:2}" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$limit" ] || fail "timed out waiting for $1"
        sleep 0.2
    done
}

log=$(mktemp)
finish() {
    [ $? = 0 ] || cat "$log"
    docker compose down -v >/dev/null 2>&1
    wait
    rm "$log"
}
trap finish EXIT

logged() { [ "$(grep -c "$2" "$log")" -ge "$1" ]; }
bash -euc "$(block 1)" >"$log" 2>&1 </dev/null &
await "three members to serve" logged 3 "ready to serve client requests"
if grep -iE 'pull|"level":' "$log"; then fail "Compose pulled an image, or the log is JSON"; fi

[[ $(bash -euc "$(block 2)") == *'"value": "YmFy"'* ]] || fail "the first read did not return the value"
[[ $(bash -euc "$(block 3)" </dev/null) == *'"value": "YmF6"'* ]] || fail "the read after the kill did not return the value"
await "the survivors to report the crash" logged 1 "node1, leader of term"
await "node1 to serve again" logged 4 "ready to serve client requests"
lines=$(sed -n '/node1, leader of term/,/became leader/p' "$log" | wc -l)
[ "$lines" -le 8 ] || fail "the failover takes $lines lines of the log"

has_value() { [ "$(docker compose exec node1 pontoon get foo --consistency s --print-value-only </dev/null)" = baz ]; }
await "node1 to catch up" has_value
echo "the README's Compose commands work"
