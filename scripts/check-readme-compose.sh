#!/usr/bin/env bash
# Runs the README's quick start and the tutorial as printed, in one shell and in reading order, with the image in
# PONTOON_IMAGE. It needs the README's ports on 127.0.0.1.
set -euo pipefail
shopt -s expand_aliases
cd "$(dirname "$0")/.."
: "${PONTOON_IMAGE:?name the image to test}"
export COMPOSE_PROJECT_NAME=pontoon-readme COMPOSE_FILE=$PWD/docker-compose.yml
root=$PWD
work=$(mktemp -d)
cd "$work"

if ! docker compose version >/dev/null 2>&1; then
    # Compose 1 is a separate command. A script keeps the process ID, which the tutorial kills.
    # shellcheck disable=SC2016
    printf '#!/bin/sh\n[ "$1" != compose ] || { shift; exec docker-compose "$@"; }\nexec %s "$@"\n' "$(command -v docker)" >docker
    chmod +x docker
    PATH=$work:$PATH
fi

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

finish() {
    [ $? = 0 ] || { cat printed && docker compose logs --tail 30; } >&3
    docker compose down -v >/dev/null 2>&1
    rm -r "$work"
}
exec 3>&1
trap finish EXIT

# follow PAGE FENCE NUMBERS EXPECTED: runs the blocks with this opening fence whose numbers match a pattern, and
# checks that their output, as one line, matches a regular expression.
follow() {
    awk -v fence="$2" -v wanted="^($3)\$" '/^```/ { inside = $0 == fence && ++count ~ wanted; next } inside' "$root/$1" >typed
    [ -s typed ] || fail "$1 has no block $3"
    # shellcheck source=/dev/null
    source typed >printed 2>&1 </dev/null
    [[ $(tr '\n' ' ' <printed) =~ $4 ]] || fail "block $3 of $1 did not print $4"
}
readme() { follow README.md '```sh docker' "$@"; }
in_container() { docker compose exec -T "$1" pontoon "${@:2}" </dev/null; }

readme 1 node3
readme 2 'OK hello world'
if docker compose logs | grep '"level":'; then fail "the log is JSON"; fi
readme 3 '(to node1\)|node1 is already the leader).* OK node[23]'
readme 4 ''
has_caught_up() { [ "$(in_container node1 get hello --endpoints :2379 --consistency s --print-value-only)" = "still here" ]; }
await "node1 to catch up" has_caught_up
readme 5 'oops +hello +delete .*Reverted 1 key .*hello still here'

is_healthy() {
    local report
    # The members have no authentication, and cannot see that their ports are published only on loopback.
    report=$(in_container "$1" doctor) && ! grep -E '^(warn|fail) +[a-z-]+' <<<"$report" | grep -vE ' (files|access) ' &&
        [ "$(in_container "$1" endpoint health --cluster | grep -c 'node[123]:2379 is healthy')" = 3 ]
}
for node in node1 node2 node3; do
    await "doctor and endpoint health to pass in $node" is_healthy "$node"
done

# One command of the tutorial fails on purpose, in a pipe.
set +o pipefail
follow docs/tutorial.md '```sh' '[0-9]+' 'SUCCESS .*FAILURE .*DELETE app/size .*already expired .*has been compacted'
set -o pipefail
readme 6 ''
echo "the README's quick start and the tutorial work"
