"""Runs the shell blocks of docs/operating/kubernetes.md unchanged."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterable

from commands import ROOT, Failure
from kubeadm.machines import FIRST, LOGS, MACHINES, Machine, on_each

SECTIONS: dict[str, list[str]] = {
    section.partition("\n")[0]: re.findall(r"```sh kubeadm\n(.*?)```", section, re.DOTALL)
    for section in (ROOT / "docs/operating/kubernetes.md").read_text().split("\n### ")[1:]
}
VARIABLES, FUNCTIONS, IMPORT = SECTIONS.pop("Prepare each node")
VERSION = VARIABLES.split()[0].removeprefix("VERSION=")
# The blocks that no step has used, as headings and positions.
unused = {(heading, index) for heading, blocks in SECTIONS.items() for index in range(len(blocks))}


def script(commands: str, version: str = VERSION) -> list[str]:
    """A shell that has run the guide's preparation, as a user of the given version would."""
    return ["bash", "-e", "-o", "pipefail", "-c", f"{VARIABLES}VERSION={version}\n{FUNCTIONS}{commands}"]


def shell(machine: Machine, commands: str, version: str = VERSION) -> str:
    """Returns the output of both streams."""
    try:
        output = machine.run(*script(f"exec 2>&1\n{commands}", version))
    except Failure as failure:
        raise Failure(f"on {machine.name}: {str(failure).partition('exec 2>&1')[2] or failure}") from None
    with (LOGS / "commands.log").open("a") as log:
        log.write(f"{machine.name}$ {commands.strip()}\n{output}\n")
    return output


def pontoon(*arguments: str, machine: Machine = FIRST) -> str:
    return machine.run(*script(shlex.join(["pontoon", *arguments])))


class Section:
    """Runs the blocks under a heading in order."""

    def __init__(self, heading: str, version: str = VERSION, first: int = 0) -> None:
        self.heading = heading
        self.version = version
        self.index = first

    def next_block(self) -> str:
        unused.discard((self.heading, self.index))
        self.index += 1
        return SECTIONS[self.heading][self.index - 1]

    def on_one(self, machine: Machine = FIRST) -> str:
        return shell(machine, self.next_block(), self.version)

    def on_all(self, machines: Iterable[Machine] = MACHINES) -> None:
        block = self.next_block()
        on_each(lambda machine: shell(machine, block, self.version), machines)
