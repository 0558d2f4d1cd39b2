"""Draws a job, a cluster and a hidden cause from a seed, and says what the right outcome is."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from enum import StrEnum

STEPS, STEP_SECONDS = 400, 4.0
SIZES = (1, 1, 2, 2, 2, 3, 3, 4, 4, 4, 8, 8, 16, 64)


class Place(StrEnum):
    """Where the cause is."""

    NODE = "node"
    POD = "pod"
    LINK = "link"
    SERVICE = "service"
    PROGRAM = "program"
    NONE = "none"


class Duration(StrEnum):
    """How the cause behaves over time."""

    PERMANENT = "permanent"
    TRANSIENT = "transient"
    """It ends by itself, after between 5 s and 20 minutes."""
    INTERMITTENT = "intermittent"
    """It stays, but strikes only every 10 to 100 steps on average."""


EFFECTS = {
    Place.NODE: ("power", "no-dns", "ecc", "nan", "segfault", "driver-error", "stuck-device", "refused"),
    Place.POD: ("dead-mount", "corrupt-cache", "frozen", "sleep"),
    Place.LINK: ("node-drops", "pod-drops", "pair-drops", "fabric-drops", "infiniband"),
    Place.SERVICE: ("refused", "garbage"),
    Place.PROGRAM: ("bug", "nan", "segfault", "mismatch", "sleep"),
    Place.NONE: ("none",),
}
"""How each kind of cause appears. `cluster` turns these names into reports."""
DROPS = ("node-drops", "pod-drops", "pair-drops", "fabric-drops")
"""TCP packets are lost: on the link of a node, of a pod, between two pods, or between all nodes."""
_NEVER_INTERMITTENT = ("power", "no-dns", "frozen")


@dataclass(frozen=True, kw_only=True)
class Scenario:
    """One job on its own cluster.

    Attributes:
        pods_per_node: The capacity of each node.
        victim: The worker whose pod, node or link is faulty, or the only one that uses the service or has the bug.
        affects_all: Whether all workers use the service, or may meet the program's fault.
        start: When the cause begins, in seconds.
        end: When it ends.
        probability: The chance that it strikes in a step. It need not return at the same step even if it lasts.
        uses_nccl: Whether a rank keeps waiting for a peer that has died, instead of raising an error.
    """

    seed: int
    workers: int
    pods_per_node: int
    free_nodes: int
    place: Place
    effect: str
    duration: Duration
    victim: int
    affects_all: bool
    start: float
    end: float
    probability: float
    uses_nccl: bool

    @property
    def nodes(self) -> int:
        """The size of the cluster."""
        return math.ceil(self.workers / self.pods_per_node) + self.free_nodes

    @property
    def is_node_faulty(self) -> bool:
        """Whether the victim's node is the cause. All other nodes are healthy."""
        return self.place is Place.NODE or self.effect in ("node-drops", "infiniband")

    @property
    def has_healthy_placement(self) -> bool:
        """Whether the program is healthy, and the cluster has or will have room for it away from the cause."""
        if self.place is Place.PROGRAM:
            return False
        if self.duration is Duration.TRANSIENT:
            return True
        if self.place is Place.SERVICE or self.effect == "fabric-drops":
            return False
        return self.free_nodes > 0 or not self.is_node_faulty


def draw_scenario(seed: int) -> Scenario:
    """Return the scenario of a seed."""
    rng = random.Random(seed)
    place = rng.choices(list(Place), weights=(6, 3, 4, 3, 3, 1))[0]
    effect = rng.choice(EFFECTS[place])
    workers = rng.choice([size for size in SIZES if size > 1 or (place is not Place.LINK and effect != "mismatch")])
    durations = [each for each in Duration if each is not Duration.INTERMITTENT or effect not in _NEVER_INTERMITTENT]
    duration = rng.choice(durations)
    start = 0.0 if effect == "no-dns" else rng.uniform(100, 600)
    is_repeatable = effect in ("bug", "mismatch") or rng.random() < 0.5
    probability = 1.0 if is_repeatable else 1 / rng.uniform(1, 8)
    return Scenario(
        seed=seed,
        workers=workers,
        pods_per_node=1 if place is Place.LINK and workers < 4 else rng.choice([1, 1, 2, 4]),
        free_nodes=rng.choice([0, 1, 2]),
        place=place,
        effect=effect,
        duration=duration,
        victim=rng.choice([0, rng.randrange(workers)]),
        affects_all=rng.random() < 0.5,
        start=start,
        end=start + 5 * 240 ** rng.random() if duration is Duration.TRANSIENT else math.inf,
        probability=1 / rng.uniform(10, 100) if duration is Duration.INTERMITTENT else probability,
        uses_nccl=rng.random() < 0.5,
    )
