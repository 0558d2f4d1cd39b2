"""The interface of a strategy: what the training loop needs from any way to train together."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_contract.messages import EarlyTermination
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.manifest import Fingerprint
from disttrain_runtime.config import WorkerConfig
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.trainer.data import Batch
from disttrain_runtime.trainer.sampler import BatchSlice, SampleOrder

OWN = "rank_"
"""Begins the top-level keys, one for each rank, of state that only that rank has."""


@dataclass(frozen=True, slots=True)
class StepLimit:
    """Where training has to end before its last step, and why."""

    step: int
    ending: EarlyTermination


@dataclass(frozen=True, slots=True)
class DataParallelInfo:
    """What a rank trains on: ranks that share one replica of the model share its samples."""

    dp_rank: int
    dp_size: int
    rng_rank: int
    """Ranks with the same number draw the same random numbers in the model."""
    owns_loss: bool = True
    """It has the outputs, and counts losses and metrics for its replica; exactly one rank of a replica does."""


class Strategy(ABC):
    """Owns the model and the optimizer of one rank, from group to group.

    Steps are local or common, but at a *meeting* all ranks have finished the same step and agree on what comes next:
    only there is training saved, evaluated, reported, stopped. A strategy that keeps replicas in step meets after every
    one; one that lets them drift meets when they have come together again.
    """

    device: torch.device
    enter: Callable[[Phase], None] = staticmethod(lambda phase: None)
    """Hears in which part of a step the rank is: that tells who hangs from who waits for it. The loop sets it."""
    say: Callable[[str], None] = staticmethod(lambda sentence: None)
    """Tells a person, in the log. The loop sets it."""
    is_cut_off: Callable[[], bool] = staticmethod(lambda: False)
    """Whether the group's connections have been cut: the step under way cannot be finished. The worker sets it."""
    has_rank_local_state = False
    """Whether `own` gives anything; alike on all ranks."""
    reports_loss = True
    """False: the training loss says more about the data than may be known, and stays here."""
    is_sharded = False
    """Each rank holds a part of the state, and no rank all of it."""
    lockstep = False
    """No rank changes its state before all can: parts are of use to a next group only if they are of one step."""

    before_update: Callable[[], None] = staticmethod(lambda: None)
    """Called once in a step, when the gradients are there and nothing of the state has been changed by them yet; in
    `lockstep` it returns when all ranks have come so far. The loop sets it."""
    keys_stable_until_update: frozenset[str] = frozenset()
    """Top-level keys of the state that only an update changes, but for what is `forward_mutable_tensors`. Who names some calls `before_update` in each
    step: until then a copy of them can be made beside the next step instead of before it."""

    @abstractmethod
    def warm_up(self, batch: Batch) -> None:
        """Once in a process's life, before it joins its first group: do what the first step would do besides training.

        Called inside `rendezvous.alone()`. Must not change any state.
        """

    @abstractmethod
    def join(self, group: Group) -> None:
        """Belong to this group from now on. Either `undo` or `load` follows: a step may have been broken off."""

    def begin(self, config: WorkerConfig, step: int) -> StepLimit | None:
        """The state of this step is there, and the next one follows. A collective. `config` is of the present group.

        Gives where training must end if that is before its last step.
        """
        return None

    def rng_seed(self, seed: int) -> int:
        """What dropout and random changes of the data are drawn from, given the job's seed."""
        return seed

    def select_samples(self, order: SampleOrder, step: int) -> BatchSlice:
        """Which samples of a step are this rank's."""
        dp_info = self.dp_info
        return order.batch_slice(step, dp_info.dp_rank, dp_info.dp_size)

    @abstractmethod
    def rollback(self) -> None:
        """Be as at the last meeting: what was done since is as if it had never begun."""

    @abstractmethod
    def broadcast_initial_state(self) -> None:
        """Make all ranks start from rank 0's state: there is no other. A collective."""

    @abstractmethod
    def step(self, batch: Batch) -> Tensor:
        """Train one step. Gives this rank's mean loss, detached."""

    microbatches = 1
    """Into so many a rank's batch is cut, one after the other."""

    def autocast(self) -> AbstractContextManager[Any]:
        """Around a forward pass, as in training."""
        return nullcontext()

    def reapply_hyperparameters(self, finished: int) -> None:  # noqa: B027 - most have nothing that depends on them
        """The state came from the volume, of a run that may have had other arguments: those of now count."""

    def warm_up_batch_size(self, batch_size: int) -> int:
        """How many samples a rehearsal needs. The whole batch may be more than a rank has room for."""
        return 2

    def is_sync_step(self, finished: int) -> bool:
        """Whether all ranks are together after so many finished steps. Pure as long as the group is the same, and always true at the last step."""
        return True

    def is_interval_due(self, every: int, finished: int) -> bool:
        """Whether a multiple of `every` steps lies between the meeting before this one and this one."""
        before = next((s for s in range(finished - 1, 0, -1) if self.is_sync_step(s)), 0)
        return finished // every > before // every

    @abstractmethod
    def state_dict(self) -> Mapping[str, Any]:
        """What all ranks have alike at a meeting: nested dicts, lists and scalars, with the live tensors in them.

        Every top-level key becomes a file of its own in the checkpoint. `[a-z][a-z0-9_]*`, and not `rank_…` or `part_…`.
        """

    @abstractmethod
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Become what `state` said, on a rank that is behind it or new. What is a rank's own stays what it is."""

    def forward_mutable_tensors(self) -> Iterable[Tensor]:
        """Tensors in quiet keys that are not quiet: a task may change its model in a forward pass."""
        return ()

    def rank_local_state(self) -> Mapping[str, Any]:
        """What only this rank has, at a meeting: of the same make as `state`. It is part of the checkpoint."""
        return {}

    def load_rank_local_state(self, parts: Sequence[Mapping[str, Any]]) -> None:  # noqa: B027 - most have nothing of their own
        """Take this rank's from those of all ranks of the group that saved them, which may have had another size."""

    @property
    def num_checkpoint_writers(self) -> int:
        """So many ranks, from 0 on, have something of their own for a checkpoint."""
        return self.group.world_size if self.has_rank_local_state else 1

    def full_state_dict(self) -> Mapping[str, Any]:
        """The `model` as one process would have it, complete on rank 0; elsewhere nothing. A collective, called at a meeting."""
        return {"model": self.state_dict()["model"]} if self.group.is_rank_zero else {}

    def checkpoint_state(self) -> Mapping[str, Any]:
        """What this rank adds to a checkpoint, at a meeting: no key is another rank's."""
        own = {f"{OWN}{self.group.rank}": self.rank_local_state()} if self.has_rank_local_state else {}
        return {**self.state_dict(), **own} if self.group.is_rank_zero else own

    def load_checkpoint_state(self, whole: Mapping[str, Any]) -> None:
        """Become what all ranks have `stored`. Every rank gets all of it."""
        ranks = sorted(int(key.removeprefix(OWN)) for key in whole if key.startswith(OWN))
        self.load_state_dict({key: value for key, value in whole.items() if not key.startswith(OWN)})
        self.load_rank_local_state([whole[f"{OWN}{rank}"] for rank in ranks])

    @property
    @abstractmethod
    def group(self) -> Group:
        """The present one."""

    @property
    def dp_info(self) -> DataParallelInfo:
        """In the present group. Each rank its own replica, unless the model is split."""
        return DataParallelInfo(self.group.rank, self.group.world_size, self.group.rank)

    def replicated_tensors(self) -> Sequence[Tensor]:
        """Tensors that must have the same bits on all ranks at a meeting."""
        return ()

    def rank_local_tensors(self) -> Sequence[Tensor]:
        """Tensors that are not replicated, but must be finite at a meeting."""
        return ()

    @abstractmethod
    def fingerprint(self) -> Fingerprint:
        """What a checkpoint must agree with to be loaded here."""

    @abstractmethod
    def evaluation_model(self) -> nn.Module:
        """The model to evaluate, alike on all ranks. A collective."""

    @property
    def learning_rate(self) -> float | None:
        """Of the next step, for the first group of parameters. None: the optimizer has none."""
        return None

    def metrics(self) -> Mapping[str, float]:
        """What this strategy measures of itself, alike on all ranks, for the report. A collective, called at a meeting."""
        return {}
