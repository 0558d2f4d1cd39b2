"""`ScriptStrategy`: the interface through which a session's `Replicas` apply `spec.strategy` to a script.

The implementation is in `strategies.script`. It is loaded by its name, because most scripts need none of its imports.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from pkgutil import resolve_name

import torch
from torch import nn
from typing_extensions import override

from disttrain_contract.combinations import script_errors
from disttrain_contract.messages import StrategyReport
from disttrain_contract.stall import Phase
from disttrain_contract.strategy import ALL_REDUCE, SCRIPT_STRATEGY, StrategyConfig
from disttrain_runtime.distributed.arrival import ArrivalMonitor
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import (
    LaunchError,
    PeerGoneError,
    StrategyError,
)
from disttrain_runtime.rank.connection import Connection, report_fixed_workers
from disttrain_runtime.recovery.client import (
    TrainingCall,
)
from disttrain_runtime.recovery.sync.actions import SyncActions
from disttrain_runtime.system.versions import describe_old_torch
from disttrain_runtime.torch_compat.ddp import skip_equal_broadcast

EPOCH_END_SECONDS = 30
"""How long a rank with local steps waits for the others at the end of its epoch. This must not look like a hang."""


@dataclass(frozen=True, slots=True)
class StrategyTarget:
    """The objects that a call trains. A framework creates them only after the call has begun.

    Attributes:
        note_collective: Is called with local steps, before each part of a step that needs all ranks.
    """

    list_wrappers: Callable[[], Sequence[nn.Module]]
    list_optimizers: Callable[[], Sequence[torch.optim.Optimizer]]
    note_collective: Callable[[], None] = lambda: None


class ScriptStrategy:
    """Keeps the replicas of one training call in agreement. This base class leaves that to the program.

    Attributes:
        has_local_steps: Whether the replicas are meant to differ between two averages.
        needs_average: Whether they have made such a step since the last one. It is equal on all ranks.
        are_epochs_aligned: Whether all ranks have ended each epoch together, so that they can average there.
        has_other_replicas: Whether a replica had another number of ranks in the restored state.
        note: A sentence for the log and the status if the method has no effect.
    """

    has_local_steps = needs_average = has_other_replicas = False
    are_epochs_aligned = True
    note = ""

    def apply(self, target: StrategyTarget, step: int) -> AbstractContextManager[None]:
        """Take over the communication of a client's DDP wrappers inside the block, which starts after this step."""
        return nullcontext()

    def track_state(self) -> Mapping[str, object]:
        """Forget the steps of the set-up, and return the objects to add to `StateRoots.objects`."""
        return {}

    def end_step(self) -> None:
        """Count a step, and exchange the parameters if that is due. Collective."""

    def average_replicas(self) -> None:
        """Replace the parameters and the buffers with their average. Collective. Requires `needs_average`."""

    def describe(self) -> StrategyReport | None:
        """Return the report for the status."""
        return None


class _SingleWorker(ScriptStrategy):
    """Leaves the ranks of a job's only worker to DDP, because local steps are taken between workers."""

    def __init__(self, config: StrategyConfig) -> None:
        self.note = (
            f"{config.synchronization.method} averages between workers, but the job has only one, so its ranks train "
            "with plain DDP. Use more workers to take local steps"
        )
        self._method = config.describe_methods()

    @override
    def describe(self) -> StrategyReport:
        return StrategyReport(method=self._method, sent_bytes_per_step=0, saved_bytes_per_step=0, message=self.note)


def create_script_strategy(config: StrategyConfig, call: TrainingCall, group: Group) -> ScriptStrategy:
    """Return the strategy that the job asks for. A task applies its strategy itself.

    Raises:
        StrategyError: The call cannot train with it.
    """
    if call.is_task or config.is_default:
        return ScriptStrategy()
    if errors := script_errors(config):
        raise StrategyError(" ".join(errors).removesuffix("."))
    if too_old := describe_old_torch(torch.__version__, "it"):
        raise StrategyError(f"{too_old}. Update torch")
    if call.is_sharded:
        raise StrategyError(
            "the ranks hold different parts of the model or of the optimizer, as with FSDP or DeepSpeed. Train with "
            "DistributedDataParallel"
        )
    if config.synchronization.method != ALL_REDUCE and 1 < group.world_size <= group.local_world_size:
        return _SingleWorker(config)
    strategy: ScriptStrategy = resolve_name(SCRIPT_STRATEGY)(config, group)
    return strategy


class Replicas:
    """The copies of the model that the ranks of one training call train.

    Attributes:
        arrivals: Exists from the first local step until all ranks have ended theirs.
    """

    def __init__(self, connection: Connection, actions: SyncActions) -> None:
        self._connection, self._heartbeat, self._run = connection, connection.heartbeat, connection.runtime.config.run
        self._group, self._snapshots, self._status = actions.group, actions.snapshots, actions.status
        self._point = actions.point
        self.strategy = ScriptStrategy()
        self.arrivals: ArrivalMonitor | None = None

    def create_strategy(self, call: TrainingCall) -> None:
        """Create the strategy that the job asks for, or raise `StrategyError`. Collective."""
        self.strategy = create_script_strategy(self._run.strategy, call, self._group)
        self._status.describe_strategy = self.strategy.describe
        if self.strategy.note:
            self._status.add_note(self.strategy.note)
        if self.strategy.has_local_steps and self._group.world_size > 1:
            self.arrivals = ArrivalMonitor(self._group)
            self._point.before_barrier = self.arrivals.note_collective
            # A checkpoint has the weights and the optimizers of each rank.
            report_fixed_workers(self._group.world_size // self._group.local_world_size)

    def refuse_independent_ranks(self, problem: str) -> None:
        """Raise `LaunchError` because the ranks do not average their gradients, unless the job has asked for that."""
        if not self._run.independent_workers:
            raise LaunchError(f"{problem}, or set spec.independentWorkers if that is intended")

    def end_epoch(self) -> None:
        """Call `average`, unless the epochs of the ranks have proved to end at different steps."""
        if self.arrivals is None or not (self.strategy.needs_average and self.strategy.are_epochs_aligned):
            return
        self._heartbeat.enter(Phase.BETWEEN_STEPS)
        name = f"epochs/{self._connection.session_count}/{self._point.step}"
        self.strategy.are_epochs_aligned = self.arrivals.wait(name, EPOCH_END_SECONDS)
        if self.strategy.are_epochs_aligned:
            self.average()
        else:
            self._status.add_note(
                f"not all ranks have ended an epoch at the same step and within {EPOCH_END_SECONDS} s of each other, "
                "so the replicas are no longer averaged there. Save the final model after the training loop"
            )

    def average(self) -> None:
        """Give all ranks the same weights after local steps. Collective."""
        if self.strategy.needs_average:
            self._snapshots.finish_copy()
            phase = self._heartbeat.phase
            self._heartbeat.enter(Phase.EXCHANGING)
            self.strategy.average_replicas()
            self._heartbeat.enter(phase)

    def keep_restored(self) -> AbstractContextManager[None]:
        """Keep a DDP wrapper that is created inside the block from giving rank zero's local steps to all ranks."""
        return skip_equal_broadcast(lambda _: True) if self.strategy.needs_average else nullcontext()

    def wait_for_last_step(self) -> None:
        """Wait until all ranks have ended their local steps, or raise `StrategyError` if one goes on. Collective."""
        arrivals, self.arrivals = self.arrivals, None
        if arrivals is None:
            return
        phase = self._heartbeat.phase
        self._heartbeat.enter(Phase.EXCHANGING)
        if arrivals.wait(f"ends/{self._connection.session_count}", math.inf):
            self._heartbeat.enter(phase)
            return
        if not arrivals.is_overtaken:
            raise PeerGoneError("a rank has failed before the end of training")
        sync = self._run.strategy.synchronization
        raise StrategyError(
            f"rank {self._group.rank} has left the training loop after step {self._point.step}, but other ranks go on. "
            f"With {sync.method}, the workers' replicas differ between two averages, and so does a decision such as "
            "early stopping. Evaluate only at multiples of everySteps or after an epoch, decide from a value that "
            "all_reduce has made equal on all ranks"
        )
