"""The loop that carries a rank from one process group to the next.

`RecoveryEngine` is its client, which knows what the state is and how to train. This module
decides what follows an error: the rank waits for the next group, or saves its state alone, or fails. The operator
chooses the method of recovery, so a survivor keeps its state until the ranks have made a new step with it.
"""

from __future__ import annotations

import inspect
import logging
import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import NoReturn, Protocol, TypeVar

from disttrain_contract.stall import Phase
from disttrain_runtime.distributed.group import is_group_aborted
from disttrain_runtime.distributed.state_transfer import NO_STATE
from disttrain_runtime.errors import (
    FencedError,
    PeerStoppedError,
    RecoveryError,
    TrainingStopped,
    UsageError,
    WorkerError,
    is_device_failure,
    is_device_lost,
    is_peer_failure,
    unwrap_checkpoint_error,
)
from disttrain_runtime.rank.runtime import RankRuntime

logger = logging.getLogger(__name__)
T = TypeVar("T")


class GroupClient(Protocol):
    """The owner of a rank's training state. None of these methods communicates."""

    @property
    def step(self) -> int:
        """The number of completed steps, or NO_STATE."""

    def release_group(self) -> int:
        """Give up the interrupted step, and return the last step whose state is intact, or NO_STATE."""

    def save_without_group(self, *, is_awaited: bool) -> None:
        """Write a checkpoint of that step unless another rank has. `is_awaited` means that a restart waits for it."""

    def handle_failure(self, error: BaseException) -> None:
        """Report the error that ends training, and wait for the writes that are in progress."""


def run_in_groups(runtime: RankRuntime, client: GroupClient, train: Callable[[], T]) -> T:
    """Call `train` until it returns. Each call forms a group, restores the state and trains. Collective.

    Raises:
        TrainingStopped: This rank or a peer received SIGTERM, or all ranks restart. The state has been saved if
            that was possible.
        Exception: A failure of this rank, or of a peer if this rank cannot join another group.
    """
    with runtime.protect_results():
        return _retry(runtime, client, train)


def _retry(runtime: RankRuntime, client: GroupClient, train: Callable[[], T]) -> T:
    interrupted_step = NO_STATE
    try:
        while True:
            try:
                return train()
            except BaseException as raised:
                error = unwrap_checkpoint_error(raised)
                if not isinstance(error, Exception) or not _can_survive(runtime, client, error, interrupted_step):
                    raise
                intact_step = _leave_group(runtime, client, error)
                if not runtime.wait_for_reconfigure():
                    _save_and_exit(runtime, client, error, intact_step)
                interrupted_step = client.step if intact_step != NO_STATE else NO_STATE
                del error  # Its traceback refers to the failed group.
    except (TrainingStopped, KeyboardInterrupt):
        raise
    except BaseException as failure:
        if runtime.stop_requested and is_peer_failure(failure):
            raise TrainingStopped from None  # A peer was asked to stop too, and exited first.
        with suppress(Exception):
            client.handle_failure(failure)
        if isinstance(failure, PeerStoppedError):
            raise TrainingStopped from None
        raise


def _can_survive(runtime: RankRuntime, client: GroupClient, error: Exception, interrupted_step: int) -> bool:
    """Return whether this rank's state is still of use. `interrupted_step` is where it left the previous group."""
    if not runtime.can_reconfigure or is_device_lost(error):
        return False
    if is_device_failure(error):
        return True  # All ranks may have this error. The operator has only the one replaced that it blames.
    if isinstance(error, PeerStoppedError) or is_peer_failure(error) or is_group_aborted():
        return True
    if isinstance(error, WorkerError) and not isinstance(error, RecoveryError | UsageError):
        return False
    is_recovering = interrupted_step != NO_STATE and (client.step <= interrupted_step or runtime.checks.is_pending)
    return runtime.must_restart or (is_recovering and isinstance(error, RecoveryError))


def _leave_group(runtime: RankRuntime, client: GroupClient, error: Exception) -> int:
    """Abort the group, tell the agent, and return the last step whose state is intact, or NO_STATE."""
    if not (is_peer_failure(error) or is_group_aborted() or runtime.must_restart):
        where = "in NCCL" if is_device_failure(error) else "before its first step after the recovery"
        logger.warning("this rank failed %s", where, exc_info=error)
        # The cause must reach the agent before the errors that the abort raises on the other ranks.
        runtime.report_group_aborted(error, to_optional_step(client.step), None)
        runtime.leave_failed_group()
        return client.release_group()
    runtime.leave_failed_group()
    intact_step = client.release_group()
    if not runtime.stop_requested:
        runtime.report_group_aborted(error, to_optional_step(client.step), to_optional_step(intact_step))
    return intact_step


def _save_and_exit(runtime: RankRuntime, client: GroupClient, error: Exception, intact_step: int) -> NoReturn:
    """Write a survivor's checkpoint on a rank that joins no further group."""
    is_awaited = runtime.must_restart
    if not runtime.checks.is_unverified(intact_step):
        runtime.heartbeat.enter(Phase.SAVING)
        try:
            client.save_without_group(is_awaited=is_awaited)
        except FencedError:
            pass  # A newer group continues without this rank.
        except Exception:  # This must not take the place of the failure that the rank reports.
            logger.exception("step %d could not be saved without the other ranks", intact_step)
    if not is_awaited:
        raise error
    if not runtime.stop_requested:  # The agent would take the exit for a failure of the script.
        runtime.report_failure(error, to_optional_step(intact_step))
    raise TrainingStopped from None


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
    is_exiting = runtime.stop_requested or not runtime.can_reconfigure
    save(is_exiting)
    if is_exiting and runtime.config.rank_info.rank == 0:
        logger.info("stopped at step %d after SIGTERM", client.step)
    if is_exiting and runtime.stop_requested:
        raise TrainingStopped
    raise PeerStoppedError(f"rank {stopping_rank} was asked to stop, so the group stopped at step {client.step}")


@contextmanager
def defer_sigterm_handler(runtime: RankRuntime) -> Iterator[None]:
    """Restore the script's SIGTERM handler on exit, and call it if this rank has received the signal meanwhile.

    The handler runs last because it may end the process. Its exceptions are dropped, since `sys.exit(0)` would report
    interrupted training as a success, and an error would report an orderly stop as a failure.
    """
    handler = signal.getsignal(signal.SIGTERM) or signal.SIG_DFL
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, handler)
        if runtime.stop_requested and callable(handler):
            try:
                handler(signal.SIGTERM, inspect.currentframe())
            except (SystemExit, KeyboardInterrupt):
                pass
            except Exception:
                logger.exception("the script's SIGTERM handler failed after training had stopped")


def to_optional_step(step: int) -> int | None:
    """Return the step as messages carry it, with None for NO_STATE."""
    return step if step != NO_STATE else None
