# shellcheck shell=bash
# Runs named steps, in sequence or concurrently, and reports them in one table. A failed step stops no other step.

launcher=()

# begin DIRECTORY [COMMIT]: starts a run that keeps each step's log and result in DIRECTORY. If the previous run named
# the same commit, the steps that passed in it do not run again.
begin() {
    local result
    steps=$1
    [[ -n ${2-} && -e $steps/commit && $(<"$steps/commit") == "$2" ]] || rm -rf "$steps"
    mkdir -p "$steps/earlier"
    rm -f "$steps"/*.pid
    for result in "$steps"/*.result; do
        [ ! -e "$result" ] || mv "$result" "$steps/earlier/"
    done
    echo "${2-}" >"$steps/commit"
    : >"$steps/order"
    trap interrupt INT TERM HUP
}

# step NAME COMMAND...: runs the command, and prints its output when it has finished.
step() {
    local name=$1 started=$SECONDS result=passed status=0 seconds
    shift
    if passed "earlier/$name"; then
        read -r _ _ seconds _ <"$steps/earlier/$name.result"
        record "$name" passed - "$seconds" "in an earlier run"
        return
    fi
    # This stays the result if the step is killed.
    record "$name" unfinished "$started" -
    echo "... $name: $*"
    # Bash starts background commands with SIGINT ignored, and the tests' children would inherit that.
    "${launcher[@]}" timeout --kill-after=30 "${step_timeout:-45m}" env --default-signal "$@" \
        </dev/null >"$steps/${name// /-}.log" 2>&1 &
    echo $! >"$steps/$name.pid"
    wait $! || status=$?
    # A test that exceeded its time limit may have left processes, which would slow the next step.
    kill -KILL -- -$! 2>/dev/null || true
    rm "$steps/$name.pid"
    case $status in
    0) ;;
    124) result="TIMED-OUT" ;;
    *) result=FAILED ;;
    esac
    record "$name" "$result" "$started" $((SECONDS - started))
    {
        flock 9
        echo "=== $name"
        cat "$steps/${name// /-}.log"
        echo "--- $name: $result after $((SECONDS - started)) s"
    } 9>"$steps/lock" || true # The result is recorded even if the output is lost.
}

# step_after "NAME..." NAME COMMAND...: runs the step only if the steps that produce its inputs have passed.
step_after() {
    local needed
    for needed in $1; do
        passed "$needed" || { skip "$2" "needs $needed" && return; }
    done
    step "${@:2}"
}

# Gives the following steps of this sequence only the CPU time that all other processes leave unused.
use_idle_time() {
    # With autogroup scheduling, Linux shares the CPUs between sessions first, so the session needs a low priority too.
    # shellcheck disable=SC2016
    launcher=(setsid chrt --idle 0 sh -c '[ ! -w /proc/self/autogroup ] || echo 19 >/proc/self/autogroup; exec "$@"' -)
    step_timeout=170m
}

# Waits for the given background sequences. One that died has not run all its steps, which fails the run.
join_sequences() {
    local pid
    for pid in "$@"; do
        wait "$pid" || record "sequence-$pid" ABORTED - -
    done
}

# skip NAME REASON
skip() { record "$1" skipped - - "$2"; }

passed() { grep -qs '^passed ' "$steps/$1.result"; }

# record NAME RESULT START SECONDS [REMARK]
record() {
    [ -e "$steps/$1.result" ] || echo "$1" >>"$steps/order"
    echo "${*:2}" >"$steps/$1.result"
}

# Prints the table, and fails unless every step passed or was skipped.
summary() {
    local name result start seconds remark status=0 row='%-16s %-10s %6s %8s  %s\n'
    # shellcheck disable=SC2059
    printf "\n$row" step result start seconds ''
    while read -r name; do
        read -r result start seconds remark <"$steps/$name.result"
        if [ "$result" != passed ] && [ "$result" != skipped ]; then
            status=1
            [ ! -e "$steps/${name// /-}.log" ] || remark="see $steps/${name// /-}.log"
        fi
        # shellcheck disable=SC2059
        printf "$row" "$name" "$result" "$start" "$seconds" "$remark"
    done <"$steps/order"
    # The causes come last, because some log viewers keep only the end of the output.
    while read -r name; do
        if grep -qs '^FAILED ' "$steps/$name.result"; then
            printf '\n=== end of %s\n' "$name"
            grep -a -m 3 -A 2 ' panicked at ' "$steps/${name// /-}.log" | cut -c -300 || true
            tail -n 3 "$steps/${name// /-}.log" | cut -c -300
        fi
    done <"$steps/order"
    echo "$([ "$status" = 0 ] && echo passed || echo FAILED) in $((SECONDS / 60)) min $((SECONDS % 60)) s"
    return "$status"
}

# `timeout` passes the signal on to the step's process group.
interrupt() {
    trap '' INT TERM HUP
    # The background sequences go first, so that they start no further step.
    # shellcheck disable=SC2046
    kill $(jobs -p) $(cat "$steps"/*.pid 2>/dev/null) 2>/dev/null || true
    summary || true
    exit 130
}
