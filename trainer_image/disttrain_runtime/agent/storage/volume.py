"""`VolumeStorage`: the job's directory is on a volume that all pods share."""

# The agent of a job with a volume starts without typing_extensions, which has `override`.
# mypy: disable-error-code="explicit-override"

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from pkgutil import resolve_name
from typing import Protocol

from disttrain_contract.agent_protocol import Assignment, Membership, Preparation, Report
from disttrain_contract.env import POD_CACHE, WorkerEnv
from disttrain_contract.messages import CheckpointProblem, Failure
from disttrain_contract.state_source import StateSource
from disttrain_runtime.agent.group_fence import GroupFence
from disttrain_runtime.agent.reporting.success import record_success
from disttrain_runtime.agent.storage import run_check
from disttrain_runtime.agent.storage.interface import PodStorage, StorageCallbacks
from disttrain_runtime.checkpoint.fence import FenceHolder
from disttrain_runtime.checkpoint.previous_run import is_run_refused
from disttrain_runtime.checkpoint.stored_snapshots import SnapshotStore

CACHE_SYNC = "disttrain_runtime.optional.caches.sync:CacheSync"


class Caches(Protocol):
    """Keeps copies of the pod's caches on the volume. `CACHE_SYNC` names the implementation."""

    @property
    def preparation(self) -> Preparation | None: ...

    def start(self, has_trained: Callable[[], bool], on_change: Callable[[], None]) -> None: ...

    def stop_restoring(self) -> None: ...

    async def close(self) -> None: ...


class VolumeStorage(PodStorage):
    """Fences the groups, and keeps snapshots and caches on the volume. Without a directory, it does nothing."""

    def __init__(self, worker: WorkerEnv, environment: Mapping[str, str], callbacks: StorageCallbacks) -> None:
        super().__init__(worker, environment, callbacks)
        self._fence: GroupFence | None = None
        self._caches: Caches | None = None
        self._may_be_refused = run_check.may_be_refused(worker.run, environment)
        self._run_check: asyncio.Future[Failure | None] | None = None
        if self.job_dir is not None and worker.operator_url:
            self._fence = GroupFence(self.job_dir, worker.job_uid, callbacks.on_fenced)
        if self.job_dir is not None and POD_CACHE in environment:
            self._caches = resolve_name(CACHE_SYNC)(worker, environment)

    def start(self) -> None:
        if self._caches is not None:
            self._caches.start(self._callbacks.has_trained, partial(self._callbacks.on_change, True))

    def follow_assignment(self, assignment: Assignment, *, is_disconnected: bool) -> None:
        if self._fence is None:
            return
        if assignment.group_rank == 0 and assignment.membership is not None:
            self._fence.announce(assignment.incarnation)
        # A pod that knows of the next incarnation was not left out, and its ranks may be taking their last snapshot.
        self._fence.watch(assignment.incarnation if is_disconnected else None)

    def begin_start(self) -> None:
        self.monitor.hung_seconds = 0.0
        if self._caches is not None:
            self._caches.stop_restoring()

    def create_refusal_check(self, members: Membership) -> Callable[[], bool] | None:
        if self.job_dir is None:
            return None
        return partial(is_run_refused, self.job_dir, self._describe_run(members), self._worker.run.checkpoint.resume)

    def check_run(self, members: Membership) -> asyncio.Future[Failure | None] | None:
        # A job with a snapshot has trained already.
        is_needed = self._may_be_refused and members.source is not StateSource.MEMORY
        if self._run_check is None and self.job_dir is not None and is_needed:
            policy = self._worker.run.checkpoint.resume
            self._run_check = run_check.start_check(self.job_dir, self._describe_run(members), policy)
        if self._run_check is None or self._run_check.done():
            return None
        return self._run_check

    @property
    def failure(self) -> Failure | None:
        if self._run_check is None or not self._run_check.done():
            return None
        return self._run_check.result()

    def create_snapshot_store(self, incarnation: int) -> SnapshotStore | None:
        if self.job_dir is None:
            return None
        return SnapshotStore(self.job_dir, self._worker.job, FenceHolder(self._worker.job_uid, incarnation))

    def complete_report(self, report: Report) -> Report:
        if self._caches is None:
            return report
        return replace(report, preparation=self._caches.preparation)

    async def record_success(self, group: tuple[Membership, int] | None, problem: CheckpointProblem | None) -> None:
        if group is not None:
            # Remote storage gets the mark too, because the next job may have another volume.
            await record_success(self._worker, *group, problem, self._worker.run.checkpoint.remote)
        if self._caches is not None:
            await self._caches.close()
