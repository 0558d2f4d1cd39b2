"""`BucketStorage`: the agent's storage in a job without a volume. It connects `FileSync` to the event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import replace

from typing_extensions import override

from disttrain_contract.agent_protocol import AgentState, Membership, Report
from disttrain_contract.env import WorkerEnv
from disttrain_contract.messages import Failure
from disttrain_runtime.agent.launching.launch import RankSpec
from disttrain_runtime.agent.storage.interface import PodStorage, StorageCallbacks
from disttrain_runtime.optional.bucket.file_sync import FileSync

CLOSE_POLL_SECONDS = 0.02


class BucketStorage(PodStorage):
    """Exchanges the pod's files with the other pods, and uploads them before the pod reports its success."""

    needs_files = True
    needs_close = True
    drops_snapshots = True  # The pod's disk is no place for them, and the bucket has the checkpoints.
    may_hang = False

    def __init__(self, worker: WorkerEnv, environment: Mapping[str, str], callbacks: StorageCallbacks) -> None:
        super().__init__(worker, environment, callbacks)
        self._loop = asyncio.get_running_loop()
        self._sync = FileSync(worker, lambda: self._loop.call_soon_threadsafe(callbacks.on_change, False))

    @override
    def join_group(self, members: Membership, group_rank: int, *, needs_files: bool) -> None:
        run = self._describe_run(members)
        self._sync.join(members.incarnation, group_rank, members.workers, run, needs_files=needs_files)
        if self._sync.ready_incarnation == members.incarnation:
            self._callbacks.on_files_ready(members.incarnation)

    @override
    def leave_group(self) -> None:
        self._sync.leave_group()

    @override
    def announce_exit(self) -> None:
        self._sync.announce_exit()

    @override
    def records_history_of(self, spec: RankSpec) -> bool:
        return spec.rank == spec.local_rank  # Another pod's copy would replace the history of the first.

    @property
    @override
    def failure(self) -> Failure | None:
        return self._sync.failure

    @override
    def complete_report(self, report: Report) -> Report:
        if (problem := self._sync.problem) is not None:
            digest = report.remote_copy.digest if report.remote_copy is not None else ""
            report = replace(report, remote_copy=problem, uploaded_digest=digest)
        if report.state is AgentState.FINISHED and self.needs_close:
            report = replace(report, state=AgentState.RUNNING)  # The result would be lost with the pod.
        is_importing = report.is_importing or self._sync.is_prefetching
        return replace(report, is_importing=is_importing, file_warning=self._sync.warning)

    @override
    async def close(self, seconds: float, *, is_result: bool, is_terminating: Callable[[], bool]) -> bool:
        self._sync.close(is_result=is_result)
        deadline = self._loop.time() + seconds
        while not self._sync.is_closed and self._loop.time() < deadline:
            if is_result and not is_terminating():
                deadline = self._loop.time() + seconds + 1
            await asyncio.sleep(CLOSE_POLL_SECONDS)
        self.needs_close = False
        return self._sync.is_closed
