"""Runs the rows of a group on one system, and turns a timeout or a crash into the result of its row."""

from __future__ import annotations

import contextlib
import gc
import signal
from collections.abc import Callable, Iterator, Sequence

from lib.sweep.groups.group import Group, Row
from lib.sweep.meter import Meter, Result


class TimedOut(Exception):
    """Unlike `TimeoutError`, this is not an `OSError`, so no retry loop suppresses it."""


def plan(rows: Sequence[Row], is_selected: Callable[[Row], bool]) -> list[Row]:
    """The selected rows and the rows that they depend on, in order."""
    planned: list[Row] = []
    for row in reversed(rows):
        if is_selected(row) or any(row.is_set_up or later.needs is row for later in planned):
            planned.append(row)
    return planned[::-1]


def run(group: Group, rows: Sequence[Row], timeout_s: float) -> Iterator[tuple[Row, Result]]:
    """Yields a result for every row."""
    failed: list[Row] = []
    obstacle = ""
    needs_recovery = False
    for row in rows:
        if needs_recovery and not obstacle:
            failure = attempt(group, group.recover, timeout_s)
            obstacle = failure and f"the restart after a failed row also failed: {failure}"
        if obstacle or row.needs in failed:
            result = Result(failure=f"skipped: {obstacle or 'a row that it needs failed'}")
            needs_recovery = False
        else:
            result = measure(group, row, timeout_s)
            needs_recovery = bool(result.failure)
        if result.failure:
            failed.append(row)
            if row.is_set_up and not obstacle:
                obstacle = "the set-up failed"
        yield row, result


def measure(group: Group, row: Row, timeout_s: float) -> Result:
    meter = Meter(group.cluster.processes)

    def act() -> None:
        digest = row.action(meter)
        meter.result.digest = repr(digest)

    # A collection would pause the client while the clock runs.
    gc.disable()
    failure = attempt(group, act, timeout_s)
    gc.enable()
    gc.collect()
    return Result(failure=failure) if failure else meter.result


def attempt(group: Group, action: Callable[[], None], timeout_s: float) -> str:
    """Returns why the action failed, or an empty string."""
    try:
        with time_limit(timeout_s):
            action()
    except TimedOut:
        failure = f"timed out after {timeout_s:g} s"
    except Exception as error:
        failure = f"{type(error).__name__}: {error}"
    else:
        failure = ""
    crashes = [report for member in group.members if (report := member.crash_report()) and report not in failure]
    return "; ".join(filter(None, [failure, *crashes]))


@contextlib.contextmanager
def time_limit(seconds: float) -> Iterator[None]:
    """Raises `TimedOut` in the main thread, even during a blocking call."""

    def expire(*_: object) -> None:
        raise TimedOut

    previous = signal.signal(signal.SIGALRM, expire)
    signal.setitimer(signal.ITIMER_REAL, seconds)
    try:
        yield
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, previous)
