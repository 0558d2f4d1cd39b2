"""Judges whether the processes of this pod take part in the one process group that the job should form. Pure.

A program is suspected only once it joins another group or takes optimizer steps outside the right one, so loading data
or running `sleep` never fails. Even then it may only be warming up. The suspicion ends if the right group forms, and
becomes a failure if it lasts for `CONFIRM_SECONDS` or the program ends.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from disttrain_runtime.instrumentation.launch.protocol import CONFIRM_SECONDS, GroupEvent, GroupEventKind

_OPT_OUT = "If the workers are meant to be separate, set spec.independentWorkers to true"
_SPAWN_FIX = (
    "A script that starts its own processes needs spec.launch: PerPod, and must then compute each rank and the world "
    "size from NODE_RANK and PET_NNODES, and keep MASTER_ADDR and MASTER_PORT"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ExpectedGroup:
    """The group that the job should form."""

    workers: int
    processes: int
    runs_per_pod: bool = False
    """The pod has one copy of the program, not one for each rank."""
    has_any_processes: bool = False
    """The program chooses the number of processes in each pod."""

    @property
    def size(self) -> int:
        """The number of ranks."""
        return self.workers * self.processes

    def accepts(self, event: GroupEvent) -> bool:
        """Return whether the group of an event has the right size. No group counts as a group of one."""
        size = max(1, event.size)
        is_flexible = self.has_any_processes or (event.is_spawned and self.processes == 1)
        return size == self.size or (is_flexible and size % self.workers == 0)


@dataclass(frozen=True, slots=True)
class _Suspicion:
    message: str
    pid: int
    confirm_at: float | None
    """When it becomes a failure if the process still runs. None waits for another step or for the program's end."""
    is_about_group: bool


class GroupCheck:
    """The evidence about one start of a program in this pod.

    Args:
        expected: The group that the job should form.
        has_trained: An earlier part of the command has trained in that group, so that anything may follow.
    """

    def __init__(self, expected: ExpectedGroup, *, has_trained: bool = False) -> None:
        self._expected = expected
        self._is_exempt = has_trained
        self.has_trained = has_trained
        """Whether a process has taken a step in a group of the right size."""
        self.has_joined = False
        """Whether a process has been in a group of the right size."""
        self._joining: set[int] = set()
        self._positions: dict[int, set[tuple[int, int]]] = {}
        """For each world size, the copies of the program and the ranks that they have taken in this pod."""
        self._suspicion: _Suspicion | None = None
        self._conflict: str | None = None
        """Proof that there are several groups, which no later event refutes."""

    @property
    def is_joining(self) -> bool:
        """Whether a process waits in `init_process_group` for the job's group."""
        return bool(self._joining) and not self.has_joined

    @property
    def next_deadline(self) -> float | None:
        """When `find_problem` may change its answer without another event."""
        return self._suspicion.confirm_at if self._suspicion is not None else None

    def record(self, event: GroupEvent, now: float) -> None:
        """Add an event to the evidence."""
        self._joining.discard(event.pid)
        if event.kind == GroupEventKind.GAVE_UP or self._is_exempt:
            return
        if not self._expected.accepts(event) or event.unreachable_address:
            self._suspect(event, now)
            return
        if event.is_helper and not event.is_spawned:
            return
        if event.size > 1 and not event.is_helper:
            self._conflict = self._conflict or self._find_conflict(event)
        if event.kind == GroupEventKind.JOINING:
            self._joining.add(event.pid)
        else:
            self.has_joined = True
            self._suspicion = None
            self.has_trained = self.has_trained or event.kind != GroupEventKind.JOINED

    def find_problem(self, now: float, is_running: Callable[[int], bool]) -> str | None:
        """Return the message with which the running program fails, if any."""
        suspicion = self._suspicion
        is_due = suspicion is not None and suspicion.confirm_at is not None and now >= suspicion.confirm_at
        return self._conflict or (suspicion.message if suspicion and is_due and is_running(suspicion.pid) else None)

    def find_problem_at_exit(self, *, has_failed: bool) -> str | None:
        """Return the message with which a program fails that has ended, if any.

        If it has failed by itself, a wrong group is the likely cause, but a few steps without a group are not.
        """
        suspicion = self._suspicion
        return self._conflict or (
            suspicion.message if suspicion and (suspicion.is_about_group or not has_failed) else None
        )

    def _suspect(self, event: GroupEvent, now: float) -> None:
        is_step = event.kind in (GroupEventKind.STEPPED, GroupEventKind.STILL_STEPPING)
        if event.is_helper or self.has_trained or (self.has_joined and not is_step):
            return
        previous = self._suspicion
        if event.kind == GroupEventKind.STILL_STEPPING:
            confirm_at: float | None = now
        elif previous is not None and previous.pid == event.pid and previous.confirm_at is not None:
            return
        else:
            confirm_at = now + CONFIRM_SECONDS if event.size else None
        self._suspicion = _Suspicion(self._describe(event), event.pid, confirm_at, is_about_group=event.size > 0)

    def _describe(self, event: GroupEvent) -> str:
        expected = self._expected
        job = f"the job has {expected.size} (spec.workers is {expected.workers}, with {expected.processes} each)"
        if event.unreachable_address:
            return (
                f"the workers cannot meet to form one process group: the program looks for rank 0 at "
                f"{event.unreachable_address}, which is not the address of the first worker. Do not overwrite "
                "MASTER_ADDR and MASTER_PORT, and call init_process_group without init_method"
            )
        if not event.size and expected.runs_per_pod:
            return (
                "the workers never met: the command runs once in each pod, and takes optimizer steps without a process "
                f"group. Start the script with `torchrun train.py`, or set spec.launch to PerRank. {_OPT_OUT}"
            )
        if not event.size:
            return (
                "the workers never met: the program takes optimizer steps without a process group, so each copy of "
                "it trains alone. Call torch.distributed.init_process_group and use DistributedDataParallel; in "
                f"Lightning, set devices={expected.processes} and num_nodes={expected.workers}, or remove both. "
                f"{_OPT_OUT}"
            )
        if event.is_spawned:
            fix = _SPAWN_FIX
        elif expected.runs_per_pod:
            fix = "Start the script with `torchrun train.py`, or set spec.launch to PerRank"
        else:
            fix = (
                "Let init_process_group read RANK and WORLD_SIZE from the environment. If the program starts torchrun "
                "or its own processes, set spec.launch to PerPod and remove --standalone and --nnodes"
            )
        ranks = "1 rank" if event.size == 1 else f"{event.size} ranks"
        return (
            f"the workers never met in one process group: the program forms a group of {ranks}, but {job}. {fix}. "
            f"{_OPT_OUT}"
        )

    def _find_conflict(self, event: GroupEvent) -> str | None:
        """Return a message if this pod holds more than its share of a group, so that there must be several groups."""
        positions = self._positions.setdefault(event.size, set())
        positions.add((0 if self._expected.runs_per_pod else event.session, event.rank))
        share = event.size // self._expected.workers
        ranks = [rank for _, rank in positions]
        if len(ranks) <= share and len(set(ranks)) == len(ranks):
            return None
        return (
            f"the workers never met in one process group: each copy of the program forms its own group of {event.size} "
            f"ranks. {_SPAWN_FIX}. {_OPT_OUT}"
        )
