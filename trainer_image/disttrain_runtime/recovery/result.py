"""Decides whether a script may go on while the result of its training call is written, and completes that write.

The script may change or free its model and destroy its process group. Rank zero therefore writes from its own copy of
the state, and the ranks learn of the commit over the runtime's own connections. See `rank.pending_result`.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace

from disttrain_contract import paths
from disttrain_contract.env import CheckpointConfig
from disttrain_contract.messages import RecoveryMode
from disttrain_runtime.checkpoint.manager import CheckpointManager
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.linked_group import LinkedGroup
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.rank import pending_result
from disttrain_runtime.rank.connection import Connection
from disttrain_runtime.rank.heartbeat import ExitState
from disttrain_runtime.system.memory import MemoryLimit

MIN_BACKGROUND_RESULT_BYTES = 32 * 1024 * 1024
"""A script waits for a smaller result."""
FREE_MEMORY_FACTOR = 5
"""The free memory must hold the state this many times: once for the copy, and the rest for the script's next work."""


def can_write_in_background(settings: CheckpointConfig, state_bytes: int, limits: Sequence[MemoryLimit]) -> bool:
    """Return whether the storage and the memory of a pod allow it, given an upper estimate of the result's size."""
    # An upload that fails must end the script before it relies on the result.
    if not settings.asynchronous or settings.remote is not None or settings.has_directory_per_pod:
        return False
    if state_bytes < MIN_BACKGROUND_RESULT_BYTES or not limits:
        return False
    return all(limit.size - limit.used >= FREE_MEMORY_FACTOR * state_bytes for limit in limits)


def commit_in_background(
    connection: Connection, group: Group, checkpoints: CheckpointManager, drop_snapshot: Callable[[], None]
) -> None:
    """End a training call in a thread, once rank zero has committed its result or reported a failure. Collective."""
    runtime = connection.runtime
    assert runtime.config.job_dir is not None
    connections = ExitStack()
    if isinstance(group, LinkedGroup):
        connections.callback(group.links.retain())

    heartbeat = runtime.heartbeat
    exit_state = heartbeat.exit_state
    if group.is_rank_zero:  # Native code can end the process without any wait, which must not count as a success.
        heartbeat.set_exit_state(ExitState.COMMITTING)

    def commit() -> None:
        try:
            checkpoints.finish()
        except Exception as error:  # For example, another job has claimed the volume. The script cannot catch it.
            runtime.exit_with_failure(error, heartbeat.step)
        heartbeat.set_exit_state(exit_state)
        with connections, suppress(PeerGoneError):  # After the loss of a rank, the next ones may need the snapshot.
            group.barrier()
            drop_snapshot()
            connection.announce(replace(connection.instrumentation, recovery=RecoveryMode.CHECKPOINT, can_resize=False))

    pending_result.start_commit(commit, runtime.config.job_dir / paths.CHECKPOINTS, heartbeat)
