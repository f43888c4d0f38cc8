"""Twenty random changes to one release under continuous writes, alongside a release that they must not affect."""

from __future__ import annotations

import itertools
import random
import time
from dataclasses import dataclass
from enum import Enum, auto

from commands import expect, wait_for
from release import Release, delete_pods, kubectl
from writer import Writer


class Action(Enum):
    SCALE_VOTERS = auto()
    # Scales to the third size first, and to the step's size as soon as Kubernetes has reacted.
    SCALE_VOTERS_TWICE = auto()
    SCALE_REPLICAS = auto()
    UPGRADE = auto()
    UPGRADE_AND_SCALE = auto()
    DELETE_POD = auto()
    DELETE_VOLUME = auto()


SIZES = [1, 3, 5]
ACTIONS = {
    Action.SCALE_VOTERS: 6,
    Action.SCALE_VOTERS_TWICE: 1,
    Action.SCALE_REPLICAS: 4,
    Action.UPGRADE: 1,
    Action.UPGRADE_AND_SCALE: 2,
    Action.DELETE_POD: 3,
    Action.DELETE_VOLUME: 3,
}
SCALES_VOTERS = [Action.SCALE_VOTERS, Action.SCALE_VOTERS_TWICE, Action.UPGRADE_AND_SCALE]


@dataclass(frozen=True)
class Step:
    """An action, the sizes after it, and the name suffix of the pod that it deletes."""

    action: Action
    voters: int
    replicas: int
    victim: str


def plan(seed: int) -> list[Step]:
    """Returns steps that include every action, and every change between two of the sizes."""
    generator = random.Random(seed)
    while True:
        actions = [action for action, count in ACTIONS.items() for _ in range(count)]
        generator.shuffle(actions)
        steps, changes = [], set()
        voters, replicas = 3, 0
        for action in actions:
            if action in SCALES_VOTERS:
                before, voters = voters, generator.choice([size for size in SIZES if size != voters])
                if action != Action.SCALE_VOTERS_TWICE:
                    changes.add((before, voters))
            elif action == Action.SCALE_REPLICAS:
                replicas = generator.choice([count for count in range(3) if count != replicas])
            # A sole voter's volume is the only copy of the data.
            spared = action == Action.DELETE_VOLUME and voters == 1
            pods = [f"-{n}" for n in range(0 if spared else voters)] + [f"-replica-{n}" for n in range(replicas)]
            if not pods:
                break
            victim = generator.choice(pods) if action in [Action.DELETE_POD, Action.DELETE_VOLUME] else ""
            steps.append(Step(action, voters, replicas, victim))
        removes_replicas = any(a.replicas > b.replicas for a, b in itertools.pairwise(steps))
        if len(steps) == len(actions) and removes_replicas and changes == set(itertools.permutations(SIZES, 2)):
            return steps


def perform(release: Release, step: Step) -> None:
    before = release.pod_ids()
    sizes = {"voters": step.voters, "readReplicas": step.replicas}
    victim = release.name + step.victim
    if step.action in [Action.UPGRADE, Action.UPGRADE_AND_SCALE]:
        release.upgrade({**sizes, "image": {"tag": "b" if release.values["image"]["tag"] == "a" else "a"}})
    elif step.victim:
        if step.action == Action.DELETE_VOLUME:
            kubectl("delete", "persistentvolumeclaim", f"data-{victim}", "--wait=false")
        delete_pods([victim])
    else:
        if step.action == Action.SCALE_VOTERS_TWICE:
            (detour,) = set(SIZES) - {release.values["voters"], step.voters}
            release.upgrade({"voters": detour})
            wait_for("a pod to appear or disappear", lambda: release.pod_ids() != before)
        release.upgrade(sizes)
    release.wait_until_healthy()
    if step.action in [Action.SCALE_VOTERS, Action.SCALE_REPLICAS]:
        replaced = [name for name, uid in release.pod_ids().items() if before.get(name, uid) != uid]
        expect(replaced, [], "pods that scaling restarted")


def random_steps_lose_no_write(seed: int) -> None:
    release = Release("pontoon-main", {})
    neighbor = Release("pontoon-neighbor", {"voters": 1})
    release.wait_until_healthy()
    neighbor.wait_until_healthy()
    neighbor.pontoon("put", "owner", "neighbor")
    neighbor_pods = neighbor.pod_ids()

    to_voters = Writer("voters/", release.address())
    to_replicas = Writer("replicas/", release.address("-replica"))
    for number, step in enumerate(plan(seed), 1):
        action = f"{step.action.name.lower().replace('_', ' ')} {release.name + step.victim if step.victim else ''}"
        print(f"  {number:2}. {action:38} voters={step.voters} replicas={step.replicas}", flush=True)
        started, to_voters.longest_gap = time.monotonic(), 0
        perform(release, step)
        to_voters.wait_for_progress()
        if step.replicas:
            to_replicas.wait_for_progress()
        for pod in release.voters() + release.replicas():
            to_voters.check(release, pod)
            to_replicas.check(release, pod)
        print(f"      {time.monotonic() - started:.0f} s, longest gap between writes {to_voters.longest_gap:.1f} s")
    for writer in [to_voters, to_replicas]:
        writer.stop()
        writer.check(release, release.voters()[0])
    print(f"  all {len(to_voters.acknowledged) + len(to_replicas.acknowledged)} acknowledged writes are present")

    neighbor.wait_until_healthy()
    expect(neighbor.pod_ids(), neighbor_pods, "the neighbor's pods")
    expect(neighbor.pontoon("get", "", "--prefix").split(), ["owner", "neighbor"], "the neighbor's data")
    release.uninstall()
    neighbor.uninstall()
