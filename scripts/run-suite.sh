#!/usr/bin/env bash
# Selects tests in ways that the substring filters of `cargo test` cannot express.
#
#   scripts/run-suite.sh MODULE   all tests in one top-level module of tests/it
#   scripts/run-suite.sh unit     all unit tests, except those of `just test-simulator`
#   scripts/run-suite.sh --gate   the tests that are marked #[ignore = "gate"]
#   scripts/run-suite.sh --list   prints the suites
set -euo pipefail
cd "$(dirname "$0")/.."

# The tests of faults come first, because their failures matter most.
suites() {
    {
        printf '%s\n' unit faults cluster migration
        sed -n '/^mod support;/!s/^mod \(.*\);/\1/p' tests/it/main.rs
    } | awk '!seen[$0]++'
}

fail() {
    echo "$1" >&2
    exit 2
}

# select_tests TARGETS PATTERN: stores the names that match the regular expression in `tests`.
select_tests() {
    local listed
    listed=$(cargo test --locked --quiet "$1" -- --list)
    mapfile -t tests < <(sed -n 's/: test$//p' <<<"$listed" | grep -E "$2")
    [ ${#tests[@]} != 0 ] || fail "no test matches $2"
}

run() { cargo test --locked --no-fail-fast "$1" -- --include-ignored "${@:2}"; }

case "$*" in
--list) suites ;;
unit) run --lib --skip simulation::runner:: --skip simulation::script:: ;;
--gate)
    # The harness cannot select tests by the reason for which they are ignored.
    marked=$(find src crates tests/it -name '*.rs' -exec \
        sed -n '/^ *#\[ignore = "gate"\]/,/^[a-z ]*fn /s/^[a-z ]*fn \([a-z0-9_]*\).*/\1/p' {} +)
    select_tests --tests "::($(paste -sd '|' <<<"$marked"))\$"
    difference=$(comm -3 <(sort <<<"$marked") <(printf '%s\n' "${tests[@]##*::}" | sort))
    [ -z "$difference" ] || fail "each test of the gate must be compiled, and have a unique name: $difference"
    run --tests --exact "${tests[@]}"
    ;;
*)
    grep -qxF -e "$*" <(suites) || fail "there is no suite \"$*\": choose one of $(suites | xargs)"
    # Unoptimized members would take most of the CPU time, and could not work off a flood within the time limits.
    if [[ -z ${PONTOON_MEMBER_BINARY-} ]]; then
        scripts/test-programs.sh optimized
        export PONTOON_MEMBER_BINARY=$PWD/target/programs/pontoon-optimized
    fi
    select_tests --test=it "^$1::"
    # Each of these tests needs the whole machine. It would starve the others, or spend its time limit waiting for them.
    exclusive='^overload::|^storage::(full_volume|memory::(cgroup|sweep))::'
    exclusive+='|^faults::failover::(adaptive_timeout|different_settings|slow_links)::'
    exclusive+='|^compat::drop_in::commands::many_command_lines|^compat::(alerts|endpoints)::'
    exclusive+='|^cli::verdicts::|^client::failover::every_call_survives'
    exclusive+='|^operations::page::(page_shows_a_failover|faults_injected)|^operations::scenarios::scenarios_lose'
    mapfile -t serial < <(printf '%s\n' "${tests[@]}" | grep -E "$exclusive")
    mapfile -t parallel < <(printf '%s\n' "${tests[@]}" | grep -Ev "$exclusive")
    status=0
    [ ${#parallel[@]} = 0 ] || run --test=it --exact "${parallel[@]}" || status=$?
    # On two slow cores, filling a member's memory and replaying its log takes almost the default five minutes.
    [ "$1" != storage ] || export PONTOON_TEST_TIMEOUT=${PONTOON_TEST_TIMEOUT:-600}
    [ ${#serial[@]} = 0 ] || run --test=it --test-threads=1 --exact "${serial[@]}" || status=$?
    exit $status
    ;;
esac
