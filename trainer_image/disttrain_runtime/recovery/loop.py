"""The loop that carries a rank from one process group to the next.

`RecoveryEngine` and `TrainingSession` are its clients. They know what the state is and how to train. This module
decides what follows an error: the rank waits for the next group, or saves its state alone, or fails.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn, Protocol, TypeVar

from disttrain_runtime.distributed.group import is_group_aborted
from disttrain_runtime.distributed.state_transfer import NO_STATE
from disttrain_runtime.errors import PeerStoppedError, TrainingStopped, is_peer_failure
from disttrain_runtime.rank.runtime import RankRuntime

logger = logging.getLogger(__name__)
T = TypeVar("T")


class GroupClient(Protocol):
    """The owner of a rank's training state. None of these methods communicates."""

    @property
    def step(self) -> int:
        """The number of completed steps, or NO_STATE."""

    @property
    def outlives_group(self) -> bool:
        """Whether this process is still of use after its group has failed."""

    def release_group(self) -> int:
        """Give up the interrupted step, and return the last step whose state is intact, or NO_STATE."""

    def save_without_group(self) -> None:
        """Write a checkpoint of that step, unless another rank has done so."""

    def handle_failure(self, error: BaseException) -> None:
        """Report the error that ends training, and wait for the writes that are in progress."""


def run_in_groups(runtime: RankRuntime, client: GroupClient, train: Callable[[], T]) -> T:
    """Call `train` until it returns. Each call forms a group, restores the state and trains. Collective.

    Raises:
        TrainingStopped: This rank or a peer received SIGTERM. The state has been saved if that was possible.
        Exception: A failure of this rank, or of a peer if this rank cannot join another group.
    """
    try:
        while True:
            try:
                return train()
            except Exception as error:
                if not _wait_for_next_group(runtime, client, error):
                    raise
    except (TrainingStopped, KeyboardInterrupt):
        raise
    except BaseException as error:
        if runtime.stop_requested and is_peer_failure(error):
            raise TrainingStopped from None  # A peer was asked to stop too, and exited first.
        with suppress(Exception):
            client.handle_failure(error)
        if isinstance(error, PeerStoppedError):
            raise TrainingStopped from None
        raise


def _wait_for_next_group(runtime: RankRuntime, client: GroupClient, error: Exception) -> bool:
    """Survive a peer's failure. Return False if the error is this rank's own, or no next group will come."""
    if not client.outlives_group or not (is_peer_failure(error) or is_group_aborted()):
        return False
    runtime.leave_failed_group()
    intact_step = client.release_group()
    if not runtime.stop_requested:
        runtime.report_group_aborted(error, to_optional_step(client.step), to_optional_step(intact_step))
        if runtime.wait_for_reconfigure():
            return True
    client.save_without_group()
    return False


def stop_group(
    runtime: RankRuntime, client: GroupClient, stopping_rank: int, save: Callable[[bool], object]
) -> NoReturn:
    """End the group at a sync point, because `stopping_rank` received SIGTERM. Collective.

    Args:
        runtime: This rank.
        client: The owner of the state.
        stopping_rank: The rank that was asked to stop.
        save: Saves the current step. Its argument says whether to wait for the disk. A survivor does not, because
            `save_without_group` waits if no next group comes.
    """
    is_exiting = runtime.stop_requested or not client.outlives_group
    save(is_exiting)
    if is_exiting and runtime.config.rank_info.rank == 0:
        logger.info("stopped at step %d after SIGTERM", client.step)
    if is_exiting and runtime.stop_requested:
        raise TrainingStopped
    raise PeerStoppedError(f"rank {stopping_rank} was asked to stop, so the group stopped at step {client.step}")


def to_optional_step(step: int) -> int | None:
    """Return the step as messages carry it, with None for NO_STATE."""
    return step if step != NO_STATE else None
