"""Turns the named objects of a user's loop into a `TrainingState`.

Copying the model and the optimizer in every step would be too slow, and it is rarely needed: a step fails in a
collective, and the collectives come before the optimizer step. So after each sync point only the small things are
copied: optimizer hyperparameters, the data position, other objects such as schedulers, and the `ModuleSnapshot`. If a
step fails after an optimizer has stepped, the rank gives up its state and recovers like a new one.

Resuming is exact only if the loop changes its state where a repeated step would change it again. Most of this module
checks that, and raises `UsageError` in the first steps rather than training something else after a failure.
"""

from __future__ import annotations

import copy
import logging
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any
from weakref import WeakKeyDictionary

import torch
import xxhash
from torch import Tensor, nn
from torch.nn.modules.lazy import LazyModuleMixin
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from typing_extensions import override

from disttrain_contract.checkpoint_files import SHARD_KEY_PREFIX
from disttrain_contract.stall import Phase
from disttrain_runtime.checkpoint.lazy import read_tensors
from disttrain_runtime.checkpoint.manifest import Fingerprint, ParameterShape, Sampling
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import broadcast_state
from disttrain_runtime.errors import ForeignCheckpointError, RecoveryError, TaskError, UsageError
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.recovery import dtensors
from disttrain_runtime.recovery.accelerator import (
    expand_accelerators,
    is_accelerator,
    is_prepared_loader,
    reset_accumulation,
)
from disttrain_runtime.recovery.consistency import digest_tensors
from disttrain_runtime.recovery.coordinator import update_together
from disttrain_runtime.recovery.data_position import DataPosition, RankRecords
from disttrain_runtime.recovery.load_check import LoadCheck
from disttrain_runtime.recovery.rank_local import (
    MAX_TABLE_BYTES,
    RankLocalObjects,
    Stateful,
    get_state,
    is_data_loader,
    load_state,
    read_row,
)
from disttrain_runtime.recovery.rng import RNG_SCHEME, RngStream, reseed
from disttrain_runtime.recovery.snapshot.tracker import StateRoots
from disttrain_runtime.recovery.state import TrainingState
from disttrain_runtime.serialization.digests import iterate_leaves, summarize_names
from disttrain_runtime.serialization.frozen import FrozenTensors, find_frozen_parameters
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.structure import collect_tensors, flatten_state
from disttrain_runtime.torch_compat.modules import COMPILED_MODULE
from disttrain_runtime.torch_compat.scaler import convert_for_loading, read_state_on_device, reset_scaler_step
from disttrain_runtime.torch_compat.tensors import get_version

logger = logging.getLogger(__name__)

MODEL_KEY = "model"
"""The entry that `disttrain export` extracts from a checkpoint."""
POSITION_KEY = "data_position"
_RANK_PREFIX = "rank_"
_TABLE_KEY = f"{_RANK_PREFIX}table"
"""The entry of a state transfer that holds the rank-local state of all ranks."""
_OWN_KEY = f"{_RANK_PREFIX}own"
"""The entry of a buddy copy that holds the rank-local state of its own rank."""
_VALID_NAME = re.compile(rf"(?!{_RANK_PREFIX}|part_|{POSITION_KEY}$)[a-z][a-z0-9_]*")
"""Each name becomes a file name in the checkpoint."""
_MAX_COMPARED_ELEMENTS = 4096
"""Larger tensors in custom objects are not compared in every step."""


class ObjectState(TrainingState):
    """The registered objects of a `TrainingContext`, together with its data position.

    Attributes:
        data_loaders: The registered loaders, datasets and samplers.
        keeps_position: Whether the objects depend on the rank and the world size, which then must not change.
    """

    def __init__(
        self,
        replicated: Mapping[str, Stateful],
        rank_local: Mapping[str, Stateful],
        position: DataPosition,
        runtime: RankRuntime,
        *,
        snapshot: bool | None,
    ) -> None:
        """Validate the objects. See `TrainingContext` for the arguments."""
        _validate_names(replicated, rank_local)
        self._accelerators = [obj for obj in replicated.values() if is_accelerator(obj)]
        objects = {name: _unwrap(obj) for name, obj in expand_accelerators(replicated).items()}
        for argument, named in (("state", objects), ("rank_local", rank_local)):
            for name, obj in named.items():
                _validate_object(f"{argument}[{name!r}]", name, obj)
        # A loader's state is that of its own rank, in whichever argument it was passed.
        local = {name: objects.pop(name) for name in list(objects) if is_data_loader(objects[name])} | dict(rank_local)
        self._replicated = objects | {POSITION_KEY: position}
        restored = [obj for obj in (objects | local).values() if not is_data_loader(obj)]
        self.data_records = RankRecords(position, runtime.checks, restored)
        self._rank_local = RankLocalObjects(local, self.data_records.states.load)
        self._position = position
        self._runtime = runtime
        self._initial_rank_info = runtime.config.rank_info
        self._modules = {name: obj for name, obj in objects.items() if isinstance(obj, nn.Module)}
        self._optimizers = {name: obj for name, obj in objects.items() if isinstance(obj, Optimizer)}
        self._sharded = frozenset(name for name, obj in objects.items() if _is_sharded(name, obj))
        self._others = {
            name: obj
            for name, obj in objects.items()
            if not isinstance(obj, nn.Module | Optimizer) and name not in self._sharded
        }
        self.data_loaders = [obj for obj in local.values() if is_data_loader(obj)]
        self.load_check = LoadCheck()
        self.keeps_position = bool(local)
        may_fail_after_update = len(self._optimizers) > 1 or len(local) > len(self.data_loaders)
        self._needs_copy = may_fail_after_update if snapshot is None else snapshot
        self._copies_everything = self._needs_copy and not self._sharded
        self._keeps_shard = False
        """Whether this rank passes on its live shard after a failure, as with hybrid sharding."""
        self._tracked: WeakKeyDictionary[Optimizer, bool] = WeakKeyDictionary()
        self._parameters: list[Tensor] = []
        self._training_modes: list[tuple[nn.Module, bool]] = []
        self._is_trainable: list[bool] = []
        self._is_initial = True
        self._shares_rank_local = False

        # What is known about the last sync point.
        self._snapshot: dict[str, Any] = {}
        self._comparisons: list[tuple[str, HostCopy]] = []
        """The unread results of `_check_unchanged` on a GPU, by the name of the object."""
        self._parameter_versions: list[int] = []
        self._parameter_digest: int | None = None
        self._rank_local_table: list[Tensor] | None = None

        # What has happened since then.
        self._pending_table: list[Tensor] | None = None
        self._is_updated = self._is_at_sync_point = self._is_in_step = self._has_fetched = False
        self._needs_change_check = self._needs_replica_check = self._is_first_sync_point = False

        self._index_modules()
        self._initial_fingerprint = self.fingerprint()
        for name, optimizer in self._optimizers.items():
            self.require_registered(_get_parameters(optimizer), f"state[{name!r}]")

    # Checks of the loop

    def require_registered(self, parameters: Iterable[Tensor], owner: str) -> None:
        """Raise `UsageError` unless every trainable one of `parameters` belongs to a registered module."""
        registered = {id(parameter) for module in self._find_modules() for parameter in module.parameters()}
        if any(parameter.requires_grad and id(parameter) not in registered for parameter in parameters):
            raise UsageError(
                f"{owner} has parameters that belong to no module in the state of TrainingContext, so they would not "
                "be restored. Add their module to the state"
            )

    def is_tracked(self, optimizer: Optimizer) -> bool:
        """Return whether `optimizer` is registered.

        Raises:
            UsageError: It is not registered, but it updates registered parameters.
        """
        if optimizer not in self._tracked:
            objects = (*self._replicated.values(), *self._rank_local.objects.values())
            # A wrapper, such as Accelerate's, exposes the optimizer that really steps as an attribute.
            is_registered = any(
                optimizer is obj or (isinstance(obj, Optimizer) and any(optimizer is v for v in vars(obj).values()))
                for obj in objects
            )
            if not is_registered and {*map(id, _get_parameters(optimizer))} & {*map(id, self._parameters)}:
                raise UsageError(
                    f"a {type(optimizer).__name__} optimizer updates the model but is not in the state of "
                    "TrainingContext, so it would not be restored. Create it before the context and add it to the state"
                )
            self._tracked[optimizer] = is_registered
        return self._tracked[optimizer]

    def before_update(self) -> None:
        """Record that an optimizer is about to step. Collective."""
        if self._is_updated:
            return
        with update_together(self._group, is_needed=self._keeps_shard):
            self.data_records.exchange()
            if self._exchanges_before_update:
                self._exchange_rank_local_state()
            if self._keeps_shard and self.data_records.epoch is None:  # The block needs at least one exchange.
                self._group.barrier()
        self._is_updated = True

    @property
    def _exchanges_before_update(self) -> bool:
        """Whether the rank-local state of a step is final, and must reach the peers, before an optimizer steps.

        A rank that has updated its parameters without a copy cannot go back, so it must already know where the loaders
        of all ranks are. Other objects may still change after the update.
        """
        has_only_loaders = len(self.data_loaders) == len(self._rank_local.objects)
        return has_only_loaders and bool(self._optimizers) and not self._copies_everything

    def _exchange_rank_local_state(self) -> None:
        if not self._shares_rank_local or self._rank_local.is_too_large:
            return
        self._pending_table = self._rank_local.exchange(self._group)
        if self._pending_table is None and self._group.is_rank_zero:
            logger.warning(
                "the rank-local state exceeds %d MiB on all ranks together, so it is not copied to peers, and a "
                "failure loses the steps since the latest checkpoint",
                MAX_TABLE_BYTES >> 20,
            )

    def before_fetch(self) -> None:
        """Run before `TrainingContext.batches` loads a batch."""
        if not self._is_in_step:
            self._check_unchanged()
            self._runtime.heartbeat.enter(Phase.LOADING)
            self._has_fetched = True

    def after_epoch(self) -> None:
        """Run when `TrainingContext.batches` is exhausted. What follows, such as an evaluation, may take long."""
        if not self._is_in_step:
            self._runtime.heartbeat.enter(Phase.BETWEEN_STEPS)

    def _check_unchanged(self) -> None:
        """Refuse a change between a sync point and the next fetch or step.

        A loop that resumes skips the code that follows its last step, and repeats the code that precedes its first
        fetch. Later changes, such as a scheduler step at the end of an epoch, are rolled back and repeated correctly.
        """
        if not self._needs_change_check:
            return
        self._needs_change_check = False
        if self.module_snapshot is not None:
            self.module_snapshot.check_unchanged()
        pairs = {name: (read_state_on_device(obj, obj), self._snapshot[name]) for name, obj in self._others.items()}
        for name, optimizer in self._optimizers.items():
            saved_groups = self._snapshot[name]["param_groups"]
            pairs[name] = (_get_hyperparameters(optimizer.param_groups), _get_hyperparameters(saved_groups))
        changed = []
        for name, (live, earlier) in pairs.items():
            flags: list[Tensor] = []
            if not _is_equal(live, earlier, flags):
                changed.append(f"state[{name!r}]")
            elif flags:
                self._comparisons.append((f"state[{name!r}]", HostCopy(flags)))
        if self._rank_local_table is not None and self._parameter_digest is not None:  # Only in the first steps.
            saved = read_row(self._rank_local_table, self._group.rank)
            changed += [
                f"rank_local[{name!r}]"
                for name, obj in self._rank_local.objects.items()
                if not is_data_loader(obj) and _digest_state(obj.state_dict()) != _digest_state(saved[name])
            ]
        if self._have_parameters_changed():
            changed.append("the model's parameters")
        self._refuse_changes(changed)
        self._parameter_versions = self._get_parameter_versions()
        self._parameter_digest = None

    def _read_comparisons(self) -> None:
        """Complete `_check_unchanged`, before the state becomes a sync point or the result."""
        self._refuse_changes([name for name, flags in self._comparisons if not all(flags.read())])
        self._comparisons = []

    @staticmethod
    def _refuse_changes(changed: Sequence[str]) -> None:
        if changed:
            raise UsageError(
                f"{' and '.join(changed)} changed outside `with ctx.step():`, where a recovery would skip or repeat "
                "the change. Move per-step updates such as scheduler.step() into the block, per-epoch updates after "
                "the loop over ctx.batches(), and initialization before ctx.run()"
            )

    def _check_position_is_used(self) -> None:
        position = self._position
        if self.data_loaders:  # They know their position within an epoch, but the loop must know the epoch or the step.
            is_used = position.awaits_batches or position.is_observed
        else:
            is_used = position.is_observed and not position.awaits_batches
        if not is_used:
            raise UsageError(
                "the train function ignores the restored position, so it would start from the first batch after every "
                "recovery. Iterate with ctx.epochs() and ctx.batches(), or over range(ctx.completed_steps, total)"
            )

    def _check_first_step(self) -> None:
        if self.fingerprint() != self._initial_fingerprint:
            raise UsageError(
                "a parameter or buffer has changed its name, shape or dtype since the TrainingContext was created, so "
                "checkpoints would not load. Finish building the model first, with a forward pass if it needs one"
            )
        table = self._pending_table if self._exchanges_before_update and self._is_updated else None
        if table is not None and not self._rank_local.matches(table, self._group.rank):
            raise UsageError(
                "a registered data loader advanced after optimizer.step(), where a recovery would miss it. Fetch each "
                "batch before the update, or pass snapshot=True"
            )
        for name in self._sharded & self._optimizers.keys():
            dtensors.check_optimizer_state(self._optimizers[name], f"state[{name!r}]")
        objects = (*self._others.values(), *self._rank_local.objects.values())
        has_scheduler = any(hasattr(obj, "optimizer") or hasattr(obj, "scheduler") for obj in objects)
        for name, optimizer in self._optimizers.items():
            if not has_scheduler and any("initial_lr" in group for group in optimizer.param_groups):
                raise UsageError(
                    f"state[{name!r}] has a learning rate scheduler that is not in the state of TrainingContext, so "
                    "the schedule would restart after a recovery. Create it before the context and add it to the state"
                )

    def check_replicated_once(self) -> None:
        """Check once per group that the custom objects are the same on all ranks. Collective."""
        if not self._needs_replica_check:
            return
        self._needs_replica_check = False
        objects = self._others | {POSITION_KEY: self._position}
        rows = self._group.all_gather_ints([_digest_state(obj.state_dict()) for obj in objects.values()])
        for name, digests in zip(objects, zip(*rows, strict=True), strict=True):
            if len(set(digests)) > 1 and name == POSITION_KEY:
                raise UsageError("the ranks consumed different numbers of batches. Give all of them equal loaders")
            if len(set(digests)) > 1:
                raise UsageError(
                    f"state[{name!r}] differs between ranks, so one rank's copy cannot restore another's. "
                    "Pass it in rank_local instead, or update it with values that are the same on all ranks"
                )

    # Steps

    @property
    @override
    def phase_between_steps(self) -> Phase:
        return Phase.BETWEEN_STEPS

    @override
    def join(self, group: Group) -> None:
        initial = self._initial_rank_info
        if self.keeps_position and (group.rank, group.world_size) != (initial.rank, initial.world_size):
            raise RecoveryError("this process has a new rank, so it restarts to rebuild what depends on the old one")
        self._group = group
        self._rank_local.join()
        self.data_records.join(group)
        if self._sharded and self.count_shards(group.world_size) < group.world_size:
            self._keeps_shard = all(group.all_gather_int(bool(self._runtime.shard_files)))
        is_source = self._runtime.can_reconfigure or self._keeps_shard
        self._shares_rank_local = self.has_rank_local_state and all(group.all_gather_int(is_source))
        if self._is_initial:  # The script may have moved or changed the modules since it created the context.
            self._index_modules()

    @override
    def on_load_checkpoint(self, step: int) -> None:
        self._rank_local_table = None  # Until the next sync point, this checkpoint is the source after a failure.
        self._take_snapshot(with_digest=True)

    @override
    def begin_training(self, step: int) -> None:
        for module, is_training in self._training_modes:  # A failure may have interrupted an evaluation.
            module.training = is_training
        for parameter, is_trainable in zip(self._parameters, self._is_trainable, strict=True):
            parameter.requires_grad_(is_trainable)  # A GAN freezes one model while it updates the other.
        for accelerator in self._accelerators:
            reset_accumulation(accelerator)
        self._position.is_observed = self._is_in_step = self._has_fetched = False
        self._is_first_sync_point = self._needs_change_check = True
        reseed(self._position.seed, RngStream.BETWEEN_STEPS, step, self._group.rank)

    @override
    def end_training(self, step: int) -> bool:
        self._read_comparisons()
        # The code after the last step may have changed the state. But if this call started from a final checkpoint
        # and took no step, that code has now run twice, and the checkpoint already holds the result.
        was_final = self._position.final_step == step
        self._position.final_step = step
        return not was_final

    @override
    def begin_step(self, step: int) -> None:
        self._check_unchanged()
        heartbeat = self._runtime.heartbeat
        if not self._has_fetched:
            heartbeat.enter(Phase.LOADING)  # The heartbeat times steps from one LOADING phase to the next.
        heartbeat.enter(Phase.SYNCHRONIZING)
        self._is_in_step = True
        self._has_fetched = False
        self._is_at_sync_point = False
        reseed(self._position.seed, RngStream.MODEL, step, self._group.rank)

    @override
    def end_step(self, completed_steps: int) -> None:
        self._is_in_step = False
        self._group.confirm_collectives()
        self._check_position_is_used()
        if self._is_first_sync_point:
            self._check_first_step()
        # Gradients are not part of the state, so a step that only accumulates them cannot be resumed from.
        if self._is_updated or not self._optimizers:
            self._read_comparisons()
            if not self._optimizers:
                self.data_records.exchange()
            if self.module_snapshot is not None:
                self.module_snapshot.exchange()
            if not self._exchanges_before_update:
                self._exchange_rank_local_state()
            self._rank_local_table = self._pending_table
            self._pending_table = None
            self._take_snapshot(with_digest=self._is_first_sync_point)
            self._needs_replica_check = self._is_first_sync_point
            self._is_first_sync_point = False
            self._is_at_sync_point = self._needs_change_check = True
        reseed(self._position.seed, RngStream.BETWEEN_STEPS, completed_steps, self._group.rank)

    @override
    def is_sync_step(self, completed_steps: int) -> bool:
        return self._is_at_sync_point

    # Rollback

    @override
    def find_roots(self) -> StateRoots | None:
        roots = StateRoots(
            models=self._modules,
            get_optimizers=lambda: list(self._optimizers.values()),
            excluded=self._others | self._rank_local.objects,
            is_sharded=self.is_sharded,
            has_modes=False,
            copies_weights=self._copies_everything,
        )
        return None if roots.is_opaque else roots

    @override
    def can_roll_back(self) -> bool:
        if (self._sharded and not self._keeps_shard) or (self._rank_local.objects and self._rank_local_table is None):
            return False
        if not self._copies_everything and self._is_updated:
            logger.warning(
                "the group failed after this rank had changed its parameters, so it needs the state of a peer or a "
                "checkpoint. To avoid that, move collectives before optimizer.step() or pass snapshot=True"
            )
            return False
        if self.module_snapshot is not None and (lost := self.module_snapshot.find_lost()):
            logger.warning("this rank cannot undo the changes to %s, so it gives up its state", summarize_names(lost))
            return False
        return True

    @override
    def rollback(self) -> None:
        self._clear_gradients()
        if self.module_snapshot is not None:
            self.module_snapshot.roll_back()
        for name, saved_state in self._snapshot.items():
            obj = self._replicated[name]
            if isinstance(obj, Optimizer) and not self._copies_everything:
                for group, hyperparameters in zip(obj.param_groups, saved_state["param_groups"], strict=False):
                    group.update(_copy_value(hyperparameters, group))
            else:
                copied = _copy_value(saved_state, None)  # The object may keep what it is given.
                obj.load_state_dict(convert_for_loading(copied, obj))
        self._restore_rank_local_state()
        if self._snapshot:
            self._take_snapshot(with_digest=True)

    def _restore_rank_local_state(self) -> None:
        self._pending_table = None
        if self._rank_local_table is not None:
            self._rank_local.load_row(self._rank_local_table, self._initial_rank_info.rank)

    def _take_snapshot(self, *, with_digest: bool) -> None:
        for name, obj in self._replicated.items():
            if self._copies_everything or name in self._others or name == POSITION_KEY:
                self._snapshot[name] = _copy_value(read_state_on_device(obj, obj), self._snapshot.get(name))
            elif isinstance(obj, Optimizer):
                groups = {"param_groups": _get_hyperparameters(obj.param_groups)}
                self._snapshot[name] = _copy_value(groups, self._snapshot.get(name))
        self._parameter_versions = self._get_parameter_versions()
        self._parameter_digest = self._digest_parameters() if with_digest else None
        self._is_updated = self._is_initial = False

    def _have_parameters_changed(self) -> bool:
        """Compare the parameters with those of the last sync point.

        Version counters are cheap, but they miss writes through `.data` and count DDP's initial broadcast. The exact
        digest is therefore used before the first and the second step of each call of the train function.
        """
        if self._parameter_digest is not None:
            return self._digest_parameters() != self._parameter_digest
        return self._get_parameter_versions() != self._parameter_versions

    def _digest_parameters(self) -> int:
        return digest_tensors([dtensors.get_local_tensor(parameter) for parameter in self._parameters])[0]

    def _get_parameter_versions(self) -> list[int]:
        return [get_version(parameter) for parameter in self._parameters]

    def _clear_gradients(self) -> None:
        for module in self._find_modules():
            module.zero_grad()
        for obj in self._others.values():
            if isinstance(obj, torch.GradScaler) and obj.is_enabled():
                reset_scaler_step(obj)  # It would remember that the dropped gradients were unscaled.

    def _find_modules(self) -> list[nn.Module]:
        objects = (*self._modules.values(), *self._rank_local.objects.values())
        return [obj for obj in objects if isinstance(obj, nn.Module)]

    def _index_modules(self) -> None:
        roots = nn.ModuleList(self._modules.values())
        self._parameters = list(roots.parameters())
        self._is_trainable = [parameter.requires_grad for parameter in self._parameters]
        self._training_modes = [(module, module.training) for module in roots.modules()]

    # State transfer and checkpoints

    @property
    @override
    def is_sharded(self) -> bool:
        return bool(self._sharded)

    @property
    @override
    def has_rank_local_state(self) -> bool:
        return bool(self._rank_local.objects)

    @property
    @override
    def num_checkpoint_writers(self) -> int:
        return self._group.world_size if self.has_rank_local_state or self.is_sharded else 1

    @property
    @override
    def keys_stable_until_update(self) -> frozenset[str]:
        return frozenset(self._optimizers)

    @override
    def live_objects(self) -> Mapping[str, object]:
        return {**self._modules, **self._optimizers}

    @contextmanager
    def _check_load(self, objects: Mapping[str, Stateful], state: Mapping[str, Any]) -> Iterator[None]:
        """Compare the objects with `state` once all are loaded, because loading one may change another."""
        with ExitStack() as stack:
            for name, obj in objects.items():
                if name in state and name != POSITION_KEY and not is_data_loader(obj):
                    stack.enter_context(self.load_check.compare(name, obj, state[name]))
            yield

    @override
    def frozen_tensors(self) -> FrozenTensors:
        frozen: dict[str, dict[str, Tensor]] = {}
        for name, module in self._modules.items():
            key, prefix = (f"{SHARD_KEY_PREFIX}{self._group.rank}", f"{name}.") if name in self._sharded else (name, "")
            frozen.setdefault(key, {}).update(find_frozen_parameters(module, prefix))
        return frozen

    @override
    def replicated_tensors(self) -> Sequence[Tensor]:
        return [p for p in self._parameters if not dtensors.is_dtensor(p)] if self._sharded else self._parameters

    @override
    def rank_local_tensors(self) -> Sequence[Tensor]:
        return [dtensors.get_local_tensor(parameter) for parameter in self._parameters] if self._sharded else ()

    @override
    def state_dict(self) -> Mapping[str, Any]:
        table = {_TABLE_KEY: self._rank_local_table} if self._rank_local_table is not None else {}
        return self._get_unsharded_state() | table

    def _get_sharded_state(self) -> dict[str, Any]:
        return {name: obj.state_dict() for name, obj in self._replicated.items() if name in self._sharded}

    def _get_unsharded_state(self) -> dict[str, Any]:
        return {name: obj.state_dict() for name, obj in self._replicated.items() if name not in self._sharded}

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._clear_gradients()
        with self._check_load(self._replicated, state):
            for name, obj in self._replicated.items():
                if name not in self._sharded:
                    load_state(obj, state[name])
        self._rank_local_table = state.get(_TABLE_KEY)
        local = read_row(state[_TABLE_KEY], self._group.rank) if _TABLE_KEY in state else {}
        with self._check_load(self._rank_local.objects, local):
            self._restore_rank_local_state()
        self._take_snapshot(with_digest=True)

    @override
    def checkpoint_state(self) -> Mapping[str, Any]:
        rank = self._group.rank
        entries = self._get_unsharded_state() if rank == 0 else {}
        if self._sharded:
            entries[f"{SHARD_KEY_PREFIX}{rank}"] = dtensors.slice_state(self._get_sharded_state())
        if self.has_rank_local_state:
            entries[f"{_RANK_PREFIX}{rank}"] = self._rank_local.state_dict()
        return entries

    @override
    def load_checkpoint_state(self, state: Mapping[str, Any]) -> None:
        saved_ranks = sum(key.startswith(_RANK_PREFIX) for key in state)
        if self.has_rank_local_state and saved_ranks != self._group.world_size:
            raise ForeignCheckpointError(
                f"the checkpoint has rank-local state for a world size of {saved_ranks}, but the world size is now "
                f"{self._group.world_size}. Use the previous number of ranks"
            )
        self._load_objects(state, state.get(f"{_RANK_PREFIX}{self._group.rank}"))

    def _load_objects(self, state: Mapping[str, Any], local: Any) -> None:
        for name, obj in self._replicated.items():
            if name in self._sharded:
                self._load_shard(name, obj, state[name])
        self.load_state_dict({name: read_tensors(state[name]) for name in self._replicated.keys() - self._sharded})
        if self.has_rank_local_state:
            local = read_tensors(local)
            with self._check_load(self._rank_local.objects, local):
                self._rank_local.load_state_dict(local)

    def _load_shard(self, name: str, obj: Stateful, full: Any) -> None:
        if isinstance(obj, Optimizer):
            shard = dtensors.shard_optimizer_state(full, obj)
        else:
            shard = dtensors.shard_state(full, obj.state_dict())
        with self.load_check.compare(name, obj, shard):
            load_state(obj, shard)

    @override
    def broadcast_initial_state(self) -> None:
        is_initial = self._group.all_gather_int(self._is_initial)
        if not (all(is_initial) if self.has_rank_local_state or self.is_sharded else any(is_initial)):
            raise RecoveryError("no rank has usable state and there is no checkpoint, so the processes restart")
        src_rank = is_initial.index(True)
        state = broadcast_state(self.state_dict(), self._group, src_rank)
        if self._group.rank != src_rank:
            self.load_state_dict(state)

    @override
    def fingerprint(self) -> Fingerprint:
        shapes = tuple(
            ParameterShape(
                key if name == MODEL_KEY else f"{name}/{key}",
                str(value.dtype).removeprefix("torch."),
                tuple(value.shape),
            )
            for name, module in self._modules.items()
            for key, value in module.state_dict().items()
            if isinstance(value, Tensor)
        )
        others = self._others | {f"{name} (rank-local)": obj for name, obj in self._rank_local.objects.items()}
        return Fingerprint(parameters=shapes, optimizer=_list_types(self._optimizers), schedule=_list_types(others))

    @override
    def sampling(self) -> Sampling:
        return Sampling(seed=0, randomness=RNG_SCHEME, samples=0, batch_size=0)  # The real values are in the state.

    @override
    def data_position(self, step: int) -> tuple[int, int]:
        position = self._position
        return position.epoch, position.batches * position.batch_size * position.world_size

    # The methods of `RestartableShards`

    def count_shards(self, world_size: int) -> int:
        """Return the number of distinct shards. Replicas count only if a step can be undone without a copy."""
        is_tracked = self.find_roots() is not None and self._sharded <= self.live_objects().keys()
        if self._needs_copy or not self._optimizers or not is_tracked:
            return world_size
        return dtensors.count_shards((leaf for _, leaf in iterate_leaves(self._get_sharded_state())), world_size)

    def export_shard(self) -> dict[str, Any]:
        """Return all that the ranks with this shard need, at a sync point and with the live tensors."""
        own = {} if self._rank_local_table is not None else {_OWN_KEY: self._rank_local.state_dict()}
        return {**self.state_dict(), **dtensors.slice_state(self._get_sharded_state()), **own}

    def import_shard(self, shard: Mapping[str, Any]) -> None:
        """Load the result of `export_shard`."""
        local = read_row(shard[_TABLE_KEY], self._group.rank) if _TABLE_KEY in shard else shard[_OWN_KEY]
        self._load_objects(shard, local)


def _validate_names(replicated: Mapping[str, Stateful], rank_local: Mapping[str, Stateful]) -> None:
    if not isinstance(replicated, Mapping) or not replicated:
        raise UsageError('the state must be a dict of named objects, such as {"model": model, "optimizer": optimizer}')
    for argument, objects in (("state", replicated), ("rank_local", rank_local)):
        for name in objects:
            if not isinstance(name, str) or not _VALID_NAME.fullmatch(name):
                raise UsageError(
                    f"{name!r} is not a valid name in {argument}. Use lowercase letters, digits and underscores, and "
                    f"avoid the reserved names {POSITION_KEY}, rank_* and part_*"
                )
    if shared := replicated.keys() & rank_local.keys():
        raise UsageError(f"the name {min(shared)!r} is in both state and rank_local. Rename one of the two objects")


def _unwrap(obj: Any) -> Any:
    """Remove the wrappers of torch.compile and DDP, whose prefixes would be in every key of the checkpoint."""
    if isinstance(obj, DistributedDataParallel):
        return _unwrap(obj.module)
    return (
        _unwrap(getattr(obj, COMPILED_MODULE)) if isinstance(obj, nn.Module) and hasattr(obj, COMPILED_MODULE) else obj
    )


def _is_sharded(name: str, obj: Stateful) -> bool:
    tensors = _get_parameters(obj) if isinstance(obj, Optimizer) else collect_tensors({name: obj.state_dict()})
    return any(map(dtensors.is_dtensor, tensors))


def _validate_object(label: str, name: str, obj: Any) -> None:
    if is_prepared_loader(obj):
        raise UsageError(f"{label} is a loader from Accelerate. Remove it, and iterate over it with ctx.batches()")
    if not (callable(getattr(obj, "state_dict", None)) and callable(getattr(obj, "load_state_dict", None))):
        is_loader = isinstance(obj, torch.utils.data.DataLoader)
        fix = "Iterate over it with ctx.batches() instead" if is_loader else "Wrap it in an object that has both"
        raise UsageError(f"{label} is a {type(obj).__name__}, which lacks state_dict() or load_state_dict(). {fix}")
    if name == MODEL_KEY and not isinstance(obj, nn.Module):
        raise UsageError(f"{label} must be a torch.nn.Module. Give this {type(obj).__name__} another name")
    submodules = list(obj.modules()) if isinstance(obj, nn.Module) else []
    if any(isinstance(module, DistributedDataParallel) for module in submodules):
        raise UsageError(
            f"{label} contains a DistributedDataParallel wrapper. Register the wrapper by itself, and build copies "
            "such as an EMA from the unwrapped module"
        )
    if any(isinstance(module, LazyModuleMixin) and module.has_uninitialized_params() for module in submodules):
        raise UsageError(
            f"{label} has lazy modules without parameters. Run one forward pass before creating the context"
        )
    if any(type(module).__name__ == "FullyShardedDataParallel" for module in submodules):
        raise UsageError(f"{label} uses FSDP1, which TrainingContext does not support. Use fully_shard() instead")
    try:
        flatten_state({name: dtensors.slice_state(get_state(obj))})
    except TaskError as error:
        raise UsageError(f"{label}: {error}") from None


def _get_parameters(optimizer: Optimizer) -> list[Tensor]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _get_hyperparameters(param_groups: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    return [{key: value for key, value in group.items() if key != "params"} for group in param_groups]


def _list_types(objects: Mapping[str, object]) -> str:
    return ", ".join(f"{name}: {type(obj).__qualname__}" for name, obj in sorted(objects.items()))


def _copy_value(value: Any, reusable: Any) -> Any:
    """Return a deep copy of nested state that reuses the tensors of `reusable` where they fit."""
    if isinstance(value, Tensor):
        fits = isinstance(reusable, Tensor) and (reusable.shape, reusable.dtype) == (value.shape, value.dtype)
        return reusable.copy_(value.detach()) if fits else value.detach().clone()
    if isinstance(value, dict):
        previous = reusable if isinstance(reusable, dict) else {}
        result = copy.copy(value)
        for key, item in value.items():
            result[key] = _copy_value(item, previous.get(key))
        return result
    if isinstance(value, list | tuple):
        items = reusable if isinstance(reusable, list | tuple) and len(reusable) == len(value) else [None] * len(value)
        copied = list(map(_copy_value, value, items))
        return tuple(copied) if isinstance(value, tuple) else copied
    return value


def _is_equal(a: Any, b: Any, flags: list[Tensor]) -> bool:
    """Compare nested state. The results for tensors on a GPU are not waited for, but added to `flags`."""
    if isinstance(a, Tensor) and isinstance(b, Tensor):
        if a.shape != b.shape or a.numel() > _MAX_COMPARED_ELEMENTS:
            return a.shape == b.shape
        flag = ((a == b) | (a != a)).all()
        if flag.is_cpu or type(flag) is not Tensor:
            return bool(flag)
        flags.append(flag)
        return True
    if isinstance(a, Mapping) and isinstance(b, Mapping):
        return a.keys() == b.keys() and all(_is_equal(item, b[key], flags) for key, item in a.items())
    if isinstance(a, list | tuple) and isinstance(b, list | tuple):
        return len(a) == len(b) and all(_is_equal(x, y, flags) for x, y in zip(a, b, strict=True))
    return bool(a is b or a == b)


def _digest_state(state: Mapping[str, Any]) -> int:
    structure, tensors = flatten_state({"state": state})
    values = list(tensors.get("state", {}).values())
    return xxhash.xxh3_64_intdigest(structure, seed=digest_tensors(values)[0]) >> 1
