"""The command line, errors and output that all commands share."""

from __future__ import annotations

import argparse
import json
import math
import re
import resource
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any, NoReturn, Protocol

ROOT = Path(__file__).resolve().parents[3]
SECONDS = {"h": 3600, "m": 60, "s": 1}

Json = dict[str, Any]


class Failed(Exception):
    """A measurement cannot continue. The command exits with this message."""


class Mode(Protocol):
    """A module that implements a subcommand. Its docstring is the help."""

    def add_arguments(self, parser: argparse.ArgumentParser) -> None: ...

    def run(self, options: argparse.Namespace) -> int: ...


def say(text: str) -> None:
    """Reports progress. Results go to stdout."""
    print(text, file=sys.stderr, flush=True)


def check_output(*command: str | Path, stdin: str = "") -> str:
    try:
        done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    except OSError as error:
        raise Failed(f"cannot run {command[0]}: {error.strerror}") from None
    if done.returncode != 0:
        raise Failed(f"{' '.join(map(str, command))} failed: {done.stderr.strip()}")
    return done.stdout


def save_json(path: Path | None, results: Json) -> None:
    if path:
        path.write_text(json.dumps(results, indent=1) + "\n")


def positive(text: str) -> float:
    if not 0 < float(text) < math.inf:
        raise argparse.ArgumentTypeError("must be greater than 0")
    return float(text)


def count(text: str) -> int:
    if int(text) < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return int(text)


def seconds(text: str) -> int:
    if not re.fullmatch(r"(\d+[hms])+", text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a duration such as 20s, 3m or 1h30m")
    return sum(int(number) * SECONDS[unit] for number, unit in re.findall(r"(\d+)([hms])", text))


def executable(text: str) -> Path:
    if not (found := shutil.which(text)):
        raise argparse.ArgumentTypeError(f"{text} is not an executable file")
    return Path(found).resolve()


def output_file(text: str) -> Path:
    """Checks the directory now, and not after the measurement."""
    if not Path(text).parent.is_dir():
        raise argparse.ArgumentTypeError(f"{Path(text).parent} is not a directory")
    return Path(text)


def exit_on_signals() -> None:
    """Turns signals into exceptions, so that members are stopped and their data is removed."""
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda received, _: sys.exit(128 + received))


def execute(options: argparse.Namespace) -> NoReturn:
    """Calls `options.run`, and exits with its status."""
    exit_on_signals()
    # Floods and probes hold thousands of connections.
    most_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (most_files, most_files))
    try:
        sys.exit(options.run(options))
    except Failed as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)


def main(description: str | None, modes: dict[str, Mode]) -> NoReturn:
    """Runs the subcommand that the first argument names, or else the first of `modes`."""
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=description, formatter_class=formatter)
    subparsers = parser.add_subparsers(dest="mode", required=True)
    for name, mode in modes.items():
        subparser = subparsers.add_parser(name, description=mode.__doc__, formatter_class=formatter)
        subparser.set_defaults(run=mode.run)
        mode.add_arguments(subparser)
    arguments = sys.argv[1:]
    if not arguments or arguments[0] not in [*modes, "-h", "--help"]:
        arguments.insert(0, next(iter(modes)))
    execute(parser.parse_args(arguments))
