"""`GroupStarter`: waits until the pod is fit for the ranks of a new incarnation, and then starts them.

New ranks need the job's directory and the fork server, no process of the old ranks may be left, and they must fit into
memory beside the snapshot. Each wait ends with all checks being made again, because the group may have ended meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass

from disttrain_contract.agent_protocol import Membership
from disttrain_contract.messages import Failure
from disttrain_runtime.agent.command.program import Program, describe_fork_server
from disttrain_runtime.agent.forkserver.client import ForkServerClient
from disttrain_runtime.agent.ranks.rank_process import RankProcess
from disttrain_runtime.agent.ranks.rank_starter import RankStarter, create_fork_server
from disttrain_runtime.agent.ranks.snapshot_memory import PeakMonitor, SnapshotEvictor, SnapshotMemory
from disttrain_runtime.agent.ranks.supervisor import Supervisor
from disttrain_runtime.agent.storage.interface import PodStorage
from disttrain_runtime.system import procfs
from disttrain_runtime.system.memory import MemoryMonitor

CLEANUP_POLL_SECONDS = 0.01
"""The interval at which new ranks check whether the children and the shared memory of the old ones are gone."""
BLOCKED_POLL_SECONDS = 0.5
"""The interval at which they check whether an old rank's child, which may hold its GPU, waits for the volume."""


@dataclass(frozen=True, slots=True)
class StartCallbacks:
    """What `GroupStarter` asks of the agent.

    Attributes:
        approve_start: Returns whether the group's ranks are still wanted. It is called after each wait.
        on_started: Receives the group, the local ranks that have a process, and the failure of one that has none.
        on_change: The state of the fork server has changed.
    """

    approve_start: Callable[[Membership], bool]
    on_started: Callable[[Membership, frozenset[int], Failure | None], None]
    on_change: Callable[[], None]


class GroupStarter:
    """Owns the fork server, and makes room for new ranks. Runs on the event loop. Call `use_program` first.

    Attributes:
        evictor: Moves the pod's snapshot to the storage.
    """

    def __init__(
        self,
        supervisor: Supervisor,
        storage: PodStorage,
        memory: MemoryMonitor,
        snapshots: SnapshotMemory,
        callbacks: StartCallbacks,
    ) -> None:
        self._supervisor = supervisor
        self._storage = storage
        self._memory = memory
        self._snapshots = snapshots
        self._callbacks = callbacks
        self._loop = asyncio.get_running_loop()
        self._peak = PeakMonitor(memory, lambda: snapshots.allocated_bytes, self._is_setting_up)
        self._fork_server: ForkServerClient | None = None
        self._fork_server_key: object = None
        self.evictor = SnapshotEvictor(
            snapshots, memory, drops_at_once=storage.drops_snapshots, is_volume_blocking=storage.monitor.may_be_blocking
        )

    @property
    def is_importing(self) -> bool:
        """Whether the fork server is still importing its modules."""
        return self._fork_server is not None and not self._fork_server.startup.done()

    def use_program(self, program: Program) -> None:
        """Start the ranks of `program` from now on, with a fork server that has its environment and its packages.

        A fork server is kept while a shell line runs, because after a restart that line reaches the same script again.
        """
        if not program.runs_per_pod and (key := describe_fork_server(program)) != self._fork_server_key:
            self._fork_server_key = key
            self._fork_server = create_fork_server(
                program.worker, program.processes, program.environment, self._memory, self._callbacks.on_change
            )
            self._supervisor.replace_fork_server(self._fork_server)
        fork_server = None if program.runs_per_pod else self._fork_server
        self._starter = RankStarter(program.worker, program.environment, self._supervisor, fork_server)

    def start_when_ready(self, members: Membership, group_rank: int) -> None:
        """Start this pod's ranks of the group, now or after the necessary waits."""

        def try_again(_: object = None) -> None:
            self.start_when_ready(members, group_rank)

        if (check := self._storage.check_run(members)) is not None:
            check.add_done_callback(try_again)
            return
        # A refusal does not wait for the imports of the fork server.
        if self._storage.failure is None and (prerequisite := self._starter.find_prerequisite()) is not None:
            prerequisite.add_done_callback(try_again)
            return
        if not self._callbacks.approve_start(members):
            return
        if not self._supervisor.kill_orphans():
            self._loop.call_later(CLEANUP_POLL_SECONDS, try_again)
            return
        if self._is_old_process_blocked():
            self._loop.call_later(BLOCKED_POLL_SECONDS, try_again)
            return
        if (eviction := self._make_room(members)) is not None:
            eviction.add_done_callback(try_again)
            return
        self._memory.reset()  # Earlier OOM kills have been diagnosed by now.
        live, failure = self._starter.start_ranks(members, group_rank)
        self._callbacks.on_started(members, live, failure)
        if failure is None:
            self._peak.measure()

    def close(self) -> None:
        """End the fork server."""
        if self._fork_server is not None:
            self._fork_server.close()

    def _is_old_process_blocked(self) -> bool:
        if not self._storage.monitor.may_be_blocking():
            return False
        return any(map(procfs.list_blocked_threads, self._supervisor.list_killed()))

    def _make_room(self, members: Membership) -> asyncio.Task[None] | None:
        self.evictor.store = self._storage.create_snapshot_store(members.incarnation)
        if members.source.drops_snapshot:  # The ranks would drop it only after a part of their set-up.
            self._snapshots.clear()
        return self.evictor.make_room(self._peak.bytes, was_oom_killed=members.was_oom_killed)

    def _is_setting_up(self) -> bool:
        return not all(map(_has_stepped, self._supervisor.ranks))


def _has_stepped(rank: RankProcess) -> bool:
    """Return whether the rank has trained in this group. A restored step does not count, as the recovery goes on."""
    heartbeat = rank.heartbeat_page.read()
    return heartbeat is not None and heartbeat.step > 1 and (heartbeat.is_observed or not heartbeat.is_new_group)
