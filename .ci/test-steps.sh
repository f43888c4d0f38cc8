#!/usr/bin/env bash
# Checks that steps.sh continues after a failure, and never reports a failed, hung or killed step as a pass.
set -euo pipefail
cd "$(dirname "$0")"
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# expect STATUS RESULTS SCRIPT
expect() {
    local status=0 results
    bash -euo pipefail -c "source steps.sh; begin $work/steps ${commit-}; $3; wait; summary" >"$work/output" 2>&1 || status=$?
    results=$(awk '/^step +result/ { table = 1; next } !NF { table = 0 } table && $2 != "in" { sub(/-[0-9]+$/, "", $1); print $1, $2 }' "$work/output" | xargs)
    if [ "$status: $results" != "$1: $2" ]; then
        echo "$3: expected \"$1: $2\", but found \"$status: $results\""
        cat "$work/output"
        exit 1
    fi
}

expect 0 'a passed b passed c skipped' 'step a true; step_after a b true; skip c unchanged'
expect 1 'a FAILED b passed c skipped' 'step a false; step b true; step_after "b a" c true'
expect 1 'a passed b FAILED' 'step a true; (step b false) & :'
# shellcheck disable=SC2016
expect 1 'a passed sequence ABORTED' '(step a true; exit 1) & join_sequences $!'
expect 1 'a TIMED-OUT' 'step_timeout=0.1; step a sleep 60'
# shellcheck disable=SC2016
expect 130 'a unfinished' 'step a sh -c "kill $$"; step b true'
# A sequence that outlived the run would keep the pipe open until it had run its second step.
bash -c "source steps.sh; begin $work/steps; (step a sh -c \"kill \$\$; sleep 60\"; step b true) & wait" | cat >/dev/null || true
[ ! -e "$work/steps/b.result" ] || { echo "a step started after the interruption" && exit 1; }
for priority in : use_idle_time; do
    expect 0 'a passed' "$priority; step a flock $work/held sh -c 'sleep 60 &'"
    flock --timeout 30 "$work/held" true || { echo "a process outlived its step" && exit 1; }
done
# shellcheck disable=SC2016
expect 1 'a FAILED b passed' 'step a sh -c "chrt -p \$\$ | grep IDLE"; use_idle_time; step b sh -c "chrt -p \$\$ | grep IDLE"'
commit=1 expect 1 'a passed b FAILED c skipped' 'step a true; step b false; step_after b c true'
commit=1 expect 1 'a passed b passed c FAILED' 'step a false; step b true; step_after "a b" c false'
commit=1 expect 0 'a passed b passed c passed' 'step a false; step b false; step c true'
commit=2 expect 1 'a FAILED b passed' 'step a false; step b true'
expect 1 'b FAILED' 'step b false'
echo "the step runner reports every failure"
