"""The table of jobs: each fault in a Trainer and in a loop, and the healthy programs."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from dataclasses import dataclass, replace
from functools import partial

from benchmarks.faults import injection
from benchmarks.faults.injection import Victim, imitate_in_pods, imitate_on_node, imitate_once


@dataclass(frozen=True)
class Case:
    """One job.

    Attributes:
        inject: Causes the fault. None for a healthy program.
        client: "trainer" or "loop", which selects the script.
        program: The program within that script.
        workers: The number of pods, each of which has one rank.
        steps: The length of the training, which must outlast the response to the fault.
        fault_step: The step after which the fault is injected.
        compute_seconds: The CPU time of a step, in addition to its sleeps.
        is_node_faulty: Whether the fault stays on the victim's node.
        runs_alone: Whether no other job may run meanwhile. On two cores, the imports of another job double the time of
            a recovery and the interval of snapshots. Only jobs that wait for minutes share the machine.
        minutes: The approximate duration of a job that shares the machine. The longest jobs start first.
    """

    inject: Callable[[Victim], AbstractContextManager[None]] | None = None
    client: str = "loop"
    program: str = "plain"
    workers: int = 2
    steps: int = 100
    fault_step: int = 40
    compute_seconds: float = 0.0
    is_node_faulty: bool = False
    runs_alone: bool = True
    minutes: int = 2

    @property
    def is_node_lost(self) -> bool:
        """Whether the fault ends all pods of a node."""
        return self.inject is injection.cut_power


FAULTS = {
    "killed-rank": Case(injection.kill_rank),
    "lost-pod": Case(injection.delete_pod),
    "lost-node": Case(injection.cut_power, is_node_faulty=True),
    "drain": Case(injection.drain_node, steps=160),
    "hang": Case(partial(imitate_once, "hang"), workers=3, runs_alone=False, minutes=4),
    "cut-link": Case(injection.cut_link, runs_alone=False, minutes=7),
    "frozen-volume": Case(injection.freeze_volume, steps=160, runs_alone=False, minutes=4),
    "dead-mount": Case(partial(imitate_in_pods, "dead-mount")),
    "no-device": Case(partial(imitate_on_node, "no-device"), is_node_faulty=True),
    "one-nan": Case(partial(imitate_once, "nan")),
    "nan-node": Case(partial(imitate_on_node, "nan"), is_node_faulty=True),
    "damaged-replica": Case(partial(imitate_once, "flip"), workers=3),
    "throttled-node": Case(injection.throttle_node, steps=300, compute_seconds=0.1, is_node_faulty=True, minutes=6),
}
HEALTHY_PROGRAMS = (
    Case(program="long-evaluation", minutes=8),
    Case(program="slow-upload", client="trainer", minutes=8),
    Case(program="late-compilation", minutes=8),
    Case(program="reward-server", minutes=8),
    Case(program="slow-download", client="trainer", minutes=4),
    Case(program="grad-scaler"),
    Case(program="infinities"),
    Case(program="skipped-batches"),
    Case(program="loss-spike", client="trainer"),
    Case(program="local-sgd", steps=160),
    Case(program="post-local-sgd", steps=160),
    Case(program="uneven-stages", steps=400, minutes=7),
)
CASES = {
    f"{client}/{name}": replace(case, client=client) for client in ("trainer", "loop") for name, case in FAULTS.items()
} | {f"healthy/{case.program}": replace(case, runs_alone=False) for case in HEALTHY_PROGRAMS}
