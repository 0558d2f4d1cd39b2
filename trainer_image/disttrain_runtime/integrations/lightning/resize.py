"""Gives Lightning with another number of ranks the batches of its original ranks. See `recovery.global_batch`."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from types import ModuleType
from typing import Any

from torch import Tensor, nn
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from disttrain_runtime.recovery.checks.resize_proof import ResizeProof, list_script_buffers
from disttrain_runtime.recovery.global_batch import GlobalBatch, GroupSizes
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, override_value
from disttrain_runtime.torch_compat.data import replace_batch_sampler

_PREPARE = Patch(
    "lightning.pytorch.trainer.connectors.data_connector:_DataConnector._prepare_dataloader",
    feature=Feature.LIGHTNING,
    scope=Scope.BLOCK,
)
CHANGED_ACCUMULATION = "the script changes accumulate_grad_batches during training"
_OTHER_LOADER = "the data is not one DataLoader whose batches come from a DistributedSampler"
_ACCUMULATING_CALLBACKS = ("GradientAccumulationScheduler", "StochasticWeightAveraging")


@dataclass(frozen=True, slots=True, kw_only=True)
class SampledBatch:
    """A global batch with the settings of its `DistributedSampler`, which Lightning does not create for one rank."""

    batch: GlobalBatch
    num_samples: int
    shuffle: bool
    seed: int
    drop_last: bool


def find_obstacle(package: ModuleType, trainer: Any, accumulation: int) -> str:
    """Return why other ranks would not compute the same updates, or "". `accumulation` is the value before `fit`."""
    if not trainer.lightning_module.automatic_optimization:
        return "the module uses manual optimization"
    if trainer.strategy.handles_gradient_accumulation:
        return f"{type(trainer.strategy).__name__} counts the batches of an update itself"
    for name in _ACCUMULATING_CALLBACKS:
        if any(isinstance(callback, getattr(package.callbacks, name)) for callback in trainer.callbacks):
            return f"{name} sets the gradient accumulation"
    if trainer.accumulate_grad_batches != accumulation:
        return CHANGED_ACCUMULATION
    if any(config.interval == "step" and config.frequency > 1 for config in trainer.lr_scheduler_configs):
        return "a scheduler with a frequency counts batches"
    if trainer.reload_dataloaders_every_n_epochs:
        return "reload_dataloaders_every_n_epochs may change the data"
    loaders = trainer.fit_loop._combined_loader.flattened
    if len(loaders) != 1 or trainer.overfit_batches or not _has_standard_batches(loaders[0]):
        return _OTHER_LOADER
    sampler = loaders[0].batch_sampler.sampler
    if trainer.world_size == 1 and type(sampler) in (RandomSampler, SequentialSampler):
        return "the training has begun on one device, where Lightning orders the samples in another way"
    is_distributed = type(sampler) is DistributedSampler and sampler.num_replicas == trainer.world_size
    return "" if is_distributed else _OTHER_LOADER


def _has_standard_batches(loader: Any) -> bool:
    return type(loader) is DataLoader and type(loader.batch_sampler) is BatchSampler


def describe_batch(trainer: Any) -> SampledBatch:
    """Return the global batch that the script's settings give, for a trainer without an obstacle."""
    batches = trainer.fit_loop._combined_loader.flattened[0].batch_sampler
    sampler = batches.sampler
    batch = GlobalBatch(
        world_size=trainer.world_size,
        batch_size=batches.batch_size,
        accumulation=trainer.accumulate_grad_batches,
        epoch_batches=trainer.num_training_batches,
        validation_batches=trainer.val_check_batch or 0,
    )
    return SampledBatch(
        batch=batch,
        num_samples=len(sampler.dataset),
        shuffle=sampler.shuffle,
        seed=sampler.seed,
        drop_last=sampler.drop_last,
    )


def set_up_scaled_data(set_up: Handler, trainer: Any, saved: SampledBatch, sizes: GroupSizes) -> None:
    """Run `_FitLoop.setup_data` so that it gives this rank its share of the saved batches. Collective.

    The saved settings replace the script's, which it may have derived from the number of ranks.

    Raises:
        InexactRecoveryError: The script has built another kind of loader or dataset for this number of ranks.
    """
    batch = saved.batch

    def prepare(original: Handler, *args: Any, **kwargs: Any) -> Any:
        loader = original(*args, **kwargs)
        kinds = (DistributedSampler, RandomSampler, SequentialSampler)
        if not _has_standard_batches(loader) or type(loader.batch_sampler.sampler) not in kinds:
            sizes.refuse(_OTHER_LOADER, batch.world_size)
        if (length := len(loader.dataset)) != saved.num_samples:
            sizes.refuse(f"the dataset has {length} samples instead of {saved.num_samples}", batch.world_size)
        sampler: DistributedSampler[Any]
        sampler = DistributedSampler(loader.dataset, batch.world_size, 0, saved.shuffle, saved.seed, saved.drop_last)
        batches = _ScaledShard(sampler, loader.batch_sampler.drop_last, batch, trainer.global_rank, trainer.world_size)
        return replace_batch_sampler(loader, batches)

    with ExitStack() as changes:
        changes.enter_context(_PREPARE.apply(prepare, owner=trainer._data_connector))
        changes.enter_context(override_value(trainer, "limit_train_batches", 1.0))
        if batch.validation_batches:
            interval = batch.scale(batch.validation_batches, trainer.world_size)
            changes.enter_context(override_value(trainer, "val_check_interval", interval))
        set_up()


def keep_validation_samples(trainer: Any, proof: ResizeProof, scaled: GlobalBatch | None, sizes: GroupSizes) -> None:
    """Let a number in `limit_val_batches` select the samples of the original ranks, once the loaders are set up.

    Raises:
        InexactRecoveryError: These ranks cannot share those samples evenly.
    """
    loop = trainer.fit_loop.epoch_loop.val_loop
    if type(trainer.limit_val_batches) is not int or loop._combined_loader is None:
        return
    limit = proof.keep_setting("limit_val_batches", trainer.limit_val_batches, scaled)
    for index, loader in enumerate(loop._combined_loader.flattened):
        if not isinstance(loader, DataLoader) or isinstance(loader.dataset, IterableDataset) or not loader.batch_size:
            continue
        batch_size = proof.keep_setting(f"validation batch {index}", loader.batch_size, scaled)
        # Lightning adds no sampler for a single rank. Without one, each of several ranks reads the same samples.
        is_divided = isinstance(loader.sampler, DistributedSampler) or (
            trainer.world_size == 1 and trainer._accelerator_connector.use_distributed_sampler
        )
        if scaled is not None and is_divided:
            batches, rest = divmod(limit * batch_size * scaled.world_size, loader.batch_size * trainer.world_size)
            if rest and batches < len(loader):
                sizes.refuse("they cannot share the batches of limit_val_batches evenly", scaled.world_size)
            loop._max_batches[index] = min(batches, len(loader))


def list_all_weights(trainer: Any) -> list[Tensor]:
    """Return the parameters of the module, and of the copies that it or a callback holds, such as a teacher.

    The buffers of the script's own modules count too, because a teacher may be one.
    """
    owners = (trainer.lightning_module, *trainer.callbacks)
    held = [value for owner in owners for value in vars(owner).values() if isinstance(value, nn.Module)]
    modules = (trainer.lightning_module, *held)
    return list(
        dict.fromkeys(each for module in modules for each in (*module.parameters(), *list_script_buffers(module)))
    )


@dataclass(frozen=True)
class _ScaledShard:
    """One rank's batches. Lightning finds the sampler, to set its epoch, by the name `sampler`."""

    sampler: DistributedSampler[Any]
    drop_last: bool
    batch: GlobalBatch
    rank: int
    world_size: int

    def __len__(self) -> int:
        return self.batch.scale(self.batch.epoch_batches, self.world_size)

    def __iter__(self) -> Iterator[list[int]]:
        yield from self.batch.select_batches(self._open_rank, self.rank, self.world_size)

    def _open_rank(self, rank: int) -> BatchSampler:
        sampler = copy.copy(self.sampler)
        sampler.rank = rank
        return BatchSampler(sampler, self.batch.batch_size, self.drop_last)
