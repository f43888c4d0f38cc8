#!/usr/bin/env bash
# Three containers, as users run them, written to without a pause while their leader is killed, and
# cut off from the network until it has another address, and while all of them are replaced. After each fault writes
# must go on, and the member that comes back must catch up; at the end every acknowledged value is read back through
# every member.
#
# Works with docker compose and docker-compose, with and without images at hand, and leaves no container, volume or
# network behind. PONTOON_CLIENT names a pontoon to use as the client, PONTOON_PROFILE the profile of the image.
# With PONTOON_IMAGE, the test uses that image instead of building the Dockerfile.
set -euo pipefail
cd "$(dirname "$0")/.."

project=pontoon-test
if docker compose version >/dev/null 2>&1; then
    compose_command=(docker compose)
else
    compose_command=(docker-compose)
fi
# The archiver and the read replicas run through all faults.
export COMPOSE_PROFILES=archive,replicas
compose() { "${compose_command[@]}" -p "$project" "$@" </dev/null; }

# Other tests may be using the same ports on 127.0.0.1.
export PONTOON_PUBLISH_ADDRESS=127.0.0.23

work=$(mktemp -d)
writer=
bystander=
awaited=
clean() {
    [ -z "$bystander" ] || docker rm -fv "$bystander" >/dev/null 2>&1 || true
    compose down -v --remove-orphans >/dev/null 2>&1 || true
}
finish() {
    local code=$? command=$BASH_COMMAND
    touch "$work/stop"
    [ -z "$writer" ] || wait "$writer" 2>/dev/null || true
    if [ "$code" -ne 0 ]; then
        compose ps || true
        compose logs --tail 40 || true
    fi
    clean
    [ "$code" -eq 0 ] || echo "failed after $SECONDS s at \`$command\`, in or after the wait for: $awaited"
    rm -rf "$work"
    exit "$code"
}
trap finish EXIT

# Of a run that was broken off.
clean

client=${PONTOON_CLIENT:-target/debug/pontoon}
[ -x "$client" ] || cargo build --locked --bin pontoon

[ -n "${PONTOON_IMAGE:-}" ] || scripts/build-image.sh
compose up -d --no-build
echo "the containers run, after $SECONDS s"

nodes="node1 node2 node3"
replicas="replica1 replica2"
port() {
    case $1 in
        node1) echo 2379 ;; node2) echo 22379 ;; node3) echo 32379 ;;
        replica1) echo 32389 ;; replica2) echo 32399 ;;
    esac
}
pontoon() { local node=$1; shift; "$client" --endpoints "$PONTOON_PUBLISH_ADDRESS:$(port "$node")" --command-timeout 5s "$@"; }
within() {
    local what=$1 limit=$((SECONDS + 90)); shift
    awaited=$what
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$limit" ] || { echo "waited in vain for $what"; return 1; }
        sleep 0.1
    done
}
container() { compose ps -q "$1"; }
healthy() { [ "$(docker inspect -f '{{.State.Health.Status}}' "$(container "$1")")" = healthy ]; }
address() { docker inspect -f '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$1"; }
# Which of the nodes leads: its own id is the leader's.
leader() {
    local node ids
    for node in $nodes; do
        ids=$(pontoon "$node" endpoint status -w json 2>/dev/null |
            grep -oE '"(leader|member_id)":[0-9]+' | cut -d : -f 2 | sort -u | wc -l)
        [ "$ids" -ne 1 ] || { echo "$node"; return; }
    done
    return 1
}
# Leadership may move during the slow look-ups, so it is checked again.
select_leader() {
    victim=$(leader) && target=$(container "$victim") && before=$(address "$target") && [ "$(leader)" = "$victim" ]
}

# Writes one value after another, each until it is acknowledged, by whichever member answers.
write_on() {
    local at=0 node rest=$nodes
    while [ ! -e "$work/stop" ]; do
        at=$((at + 1))
        node=${rest%% *}
        # One that was under way when its leader died is of unknown fate, and is made again.
        until pontoon "$node" put "$(printf '/live/%06d' "$at")" "value $at" >/dev/null 2>&1; do
            [ ! -e "$work/stop" ] || return 0
            rest="${rest#* } $node"
            node=${rest%% *}
        done
        printf '/live/%06d value %d\n' "$at" "$at" >>"$work/acknowledged"
    done
}
acknowledged() { wc -l <"$work/acknowledged"; }
more_than() { [ "$(acknowledged)" -gt "$1" ]; }
# The member itself, without asking the leader, has the value.
has() { [ "$(pontoon "$1" get --consistency s --print-value-only "$2")" = "$3" ]; }
caught_up() {
    local key value
    read -r key value <<<"$(tail -n 1 "$work/acknowledged")"
    within "$1 to catch up" has "$1" "$key" "$value"
}
# A survivor recognized the crash of this node instead of waiting for the election timeout. One is enough: the
# other may receive its vote request first, and then gives that as its reason.
crash_recognized() {
    local node
    for node in $nodes; do
        [ "$node" = "$1" ] || pontoon "$node" events -w json
    done | grep '"kind":"leader-lost"' | grep '"why":"crashed"'
}

for node in $nodes; do within "$node to be healthy" healthy "$node"; done
pontoon node1 put /first "by node1" >/dev/null
[ "$(pontoon node3 get --print-value-only /first)" = "by node1" ]
echo "three healthy members: put on one, got on another"

for replica in $replicas; do within "$replica to be healthy" healthy "$replica"; done
pontoon replica1 put /forwarded "by replica1" >/dev/null
[ "$(pontoon replica2 get --consistency l --print-value-only /forwarded)" = "by replica1" ]
[ "$(pontoon node1 member list -w json | grep -o '"isReadReplica":true' | wc -l)" -eq 2 ]
echo "two healthy read replicas: put through one, linearizable get from the other"

for node in $nodes $replicas; do
    published=$(docker port "$(container "$node")")
    [ "$published" = "2379/tcp -> $PONTOON_PUBLISH_ADDRESS:$(port "$node")" ] || { echo "$node: $published"; exit 1; }
done
# The two versions of Compose print ports differently.
addresses=$(PONTOON_PUBLISH_ADDRESS='' COMPOSE_PROFILES=$COMPOSE_PROFILES,monitoring compose config |
    grep -cE '^ +(host_ip: 127\.0\.0\.1$|- 127\.0\.0\.1:[0-9]+:)')
[ "$addresses" -eq "$(grep -c '^ *ports:' docker-compose.yml)" ] || { echo "a port is not on 127.0.0.1"; exit 1; }
echo "ports are published only on the chosen address, and on 127.0.0.1 by default"

: >"$work/acknowledged"
write_on &
writer=$!
network=$(docker network ls --format '{{.Name}}' | grep "^${project}_default$")

for fault in kill cut; do
    within "writes" more_than "$(($(acknowledged) + 5))"
    within "a stable leader" select_leader
    case $fault in
        kill) docker kill "$target" >/dev/null ;;
        cut) docker network disconnect "$network" "$target" ;;
    esac
    started=$(date +%s%N)
    # The first may have been acknowledged before.
    within "writes after a $fault" more_than "$(($(acknowledged) + 1))"
    gap=$((($(date +%s%N) - started) / 1000000))
    within "writes after a $fault" more_than "$(($(acknowledged) + 20))"
    [ "$fault" != kill ] || within 'a leader-lost event with the reason "crashed"' crash_recognized "$victim"
    case $fault in
        kill) docker start "$target" >/dev/null ;;
        cut)
            # Somebody else takes its address.
            bystander=$(docker run -d --network "$network" -e PONTOON_DATA_DIR=/var/lib/pontoon "${PONTOON_IMAGE:-pontoon:dev}")
            docker network connect --alias "$victim" "$network" "$target"
            [ "$before" != "$(address "$target")" ] || { echo "$victim kept its address"; exit 1; }
            ;;
    esac
    caught_up "$victim"
    echo "leader $victim, $fault: writes went on after $gap ms; it caught up" \
        "$([ "$before" = "$(address "$target")" ] || echo "at another address")"
done

# `docker stop` reaches the member, which shuts down gracefully.
target=$(container node1)
docker stop "$target" >/dev/null
[ "$(docker inspect -f '{{.State.ExitCode}}' "$target")" -eq 0 ]
# Only the volumes survive this.
compose kill node2 node3 >/dev/null 2>&1
compose rm -f node1 node2 node3 >/dev/null 2>&1
compose up -d --no-build --no-recreate
within "writes after all were replaced" more_than "$(($(acknowledged) + 10))"
echo "all containers were replaced: writes go on"

touch "$work/stop"
wait "$writer"
save_values() { pontoon "$1" get --prefix /live/ | paste -d ' ' - - | sort >"$work/$1"; }
for node in $nodes $replicas; do
    within "$node to be healthy" healthy "$node"
    # A replica's health status may date from before the voters were replaced.
    within "$node to serve a linearizable read" save_values "$node"
    lost=$(sort "$work/acknowledged" | comm -23 - "$work/$node")
    [ -z "$lost" ] || { echo "$node lost:"; echo "$lost"; exit 1; }
    cmp "$work/node1" "$work/$node"
done
echo "all $(acknowledged) acknowledged values are on every member, after $SECONDS s"

archiver() { docker exec "$(container archiver)" pontoon "$@"; }
archive=/var/lib/pontoon/archive
is_archived() { [[ $(archiver archive status $archive -w json) == *'"lag_revisions":0'* ]]; }
within "the archive to catch up" is_archived
archiver archive verify $archive
archiver archive extract $archive /var/lib/pontoon/latest.db
[[ $(archiver revert /live/ --prefix --from /var/lib/pontoon/latest.db) == *"0 to create, 0 to update, 0 to delete"* ]]
echo "the archive has the same values"
