"""`PodStorage`: what the agent needs from the place where the job's directory is kept.

All pods of a job with a volume share one directory. Without a volume, each pod has a directory of its own and exchanges
its files through a bucket. A subclass overrides the methods for which its kind of storage has work to do.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from disttrain_contract.agent_protocol import Assignment, Membership, Report
from disttrain_contract.env import IMAGE_DIGEST, WorkerEnv
from disttrain_contract.messages import CheckpointProblem, Failure
from disttrain_runtime.agent.launching.launch import RankSpec, get_job_directory
from disttrain_runtime.agent.reporting.success import record_success
from disttrain_runtime.agent.volume_monitor import VolumeMonitor
from disttrain_runtime.checkpoint.stored_snapshots import SnapshotStore
from disttrain_runtime.run_record import RunRecord, build_record


@dataclass(frozen=True, slots=True)
class StorageCallbacks:
    """What a storage asks of the agent. All but `has_trained` are called on the event loop.

    Attributes:
        on_change: The pod's report or `PodStorage.failure` may have changed. The argument says whether that is urgent.
        on_files_ready: The pod has the files with which the given incarnation starts.
        on_fenced: The given incarnation has begun without this pod.
        list_killed: Returns the processes that have received SIGKILL.
        has_trained: Returns whether a rank has made a step.
    """

    on_change: Callable[[bool], None]
    on_files_ready: Callable[[int], None]
    on_fenced: Callable[[int], None]
    list_killed: Callable[[], Iterable[int]]
    has_trained: Callable[[], bool]


class PodStorage:
    """The interface of a pod's storage. Use it on the event loop. No method blocks.

    Attributes:
        needs_files: Whether the ranks of each incarnation start only after `on_files_ready`.
        needs_close: Whether files would be lost with the pod. A result then counts only after `close`.
        drops_snapshots: Whether a snapshot that leaves no room for new ranks is dropped without trying to keep it.
        may_hang: Whether an access to the directory can block indefinitely.
        job_dir: The job's directory, or None if the job has no storage.
        monitor: Finds out whether the directory hangs.
    """

    needs_files = False
    needs_close = False
    drops_snapshots = False
    may_hang = True

    def __init__(self, worker: WorkerEnv, environment: Mapping[str, str], callbacks: StorageCallbacks) -> None:
        self._worker = worker
        self._environment = environment
        self._callbacks = callbacks
        self.job_dir: Path | None = None
        if (directory := get_job_directory(worker)) is not None:
            self.job_dir = Path(directory)
        probed = self.job_dir if self.may_hang else None
        self.monitor = VolumeMonitor(probed, worker.worker_index, callbacks.list_killed, callbacks.on_change)

    def start(self) -> None:
        """Begin the work that needs the agent to be complete."""

    # The group

    def follow_assignment(self, assignment: Assignment, *, is_disconnected: bool) -> None:
        """Take note of the latest assignment. `is_disconnected` means that ranks run without the operator."""

    def join_group(self, members: Membership, group_rank: int, *, needs_files: bool) -> None:
        """Enter an incarnation, once the ranks of the previous one have exited. The call may be repeated.

        Without `needs_files`, the ranks of a pod that keeps its place need not wait for the files of other pods.
        """

    def replace_code(self, worker: WorkerEnv, environment: Mapping[str, str]) -> None:
        """Describe the run with the command and the source of an update from now on."""
        self._worker = worker
        self._environment = environment

    def begin_start(self) -> None:
        """Take note that the ranks of a new incarnation are about to start."""

    def leave_group(self) -> None:
        """Take note that the pod has become a standby, and that its ranks have exited."""

    def announce_exit(self) -> None:
        """Make the next incarnation wait for the files of this pod, which is about to leave."""

    def create_refusal_check(self, members: Membership) -> Callable[[], bool] | None:
        """Return a function that tells whether the directory belongs to another run, whose logs must not change."""
        return None

    def check_run(self, members: Membership) -> asyncio.Future[Failure | None] | None:
        """Return the future after which `failure` tells of a changed run, or None if there is nothing to wait for."""
        return None

    def create_snapshot_store(self, incarnation: int) -> SnapshotStore | None:
        """Return the place for a snapshot that must leave the pod's memory, or None if there is none."""
        return None

    def records_history_of(self, spec: RankSpec) -> bool:
        """Return whether this pod writes the messages of one of its ranks to the job's history."""
        return True

    # Problems

    @property
    def failure(self) -> Failure | None:
        """Why the ranks must not start or go on or, after `close`, why the pod has not succeeded."""
        return None

    def complete_report(self, report: Report) -> Report:
        """Return the pod's report with the state and the problems of the storage."""
        return report

    # The end of the pod

    async def record_success(self, group: tuple[Membership, int] | None, problem: CheckpointProblem | None) -> None:
        """Record that the program has finished. `group` is the pod's last group and its position in it, if any."""
        if group is not None:
            await record_success(self._worker, *group, problem)

    async def close(self, seconds: float, *, is_result: bool, is_terminating: Callable[[], bool]) -> bool:
        """Store what only this pod has, and return whether that has ended in time.

        The time limit is `seconds`. For a result, it begins only when `is_terminating` returns True.
        """
        return True

    def _describe_run(self, members: Membership) -> RunRecord:
        environment = {**self._environment, IMAGE_DIGEST: members.image_digest}
        return build_record(self._worker.job_uid, self._worker.run, environment)
