"""`LiveState`: this rank's weights, or its shard of them, for a snapshot."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from torch import Tensor, nn
from typing_extensions import override

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state import dtensors
from disttrain_runtime.recovery.state.buffers import fit_buffers, list_buffers
from disttrain_runtime.recovery.state.rank_state import export_shard, export_weights, load_shard, load_weights
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.torch_compat.fsdp import list_sharded_parameters
from disttrain_runtime.torch_compat.model_plan import list_model_members
from disttrain_runtime.training_calls.deepspeed.state import ZeroState
from disttrain_runtime.training_calls.deepspeed.support import describe_overridden_settings, find_obstacle, is_engine


def uses_fsdp2(trainer: Any) -> bool:
    """Return whether the trainer shards its model with `fully_shard`."""
    return bool(trainer.is_fsdp_enabled) and getattr(trainer.accelerator.state.fsdp_plugin, "fsdp_version", 1) == 2


def is_sharded_at_load(trainer: Any) -> bool:
    """Return whether `from_pretrained` has sharded the model, as it does for tensor parallelism."""
    return bool(getattr(trainer, "is_distributed_loading_by_transformers", False))


class LiveState:
    """The state of a trainer whose model is replicated."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        list_buffers(trainer.model)  # A checkpoint is loaded before the session tracks the model.

    def prepare_tracking(self, session: TrainingSession, roots: StateRoots) -> StateRoots:
        """Return the roots to track, once the trainer has wrapped its model."""
        return roots

    def count_shards(self, world_size: int) -> int:
        """Return the n for which rank r holds shard r modulo n."""
        return 1

    def list_weights(self) -> list[Tensor]:
        """Return this rank's part of each parameter."""
        model = self._trainer.model
        is_overridden = type(model).parameters is not nn.Module.parameters
        return list(model.parameters() if is_overridden else list_model_members(model).parameters)

    def state_dict(self) -> dict[str, Any]:
        """Return the live state."""
        scaler = self._trainer.accelerator.scaler
        return {"weights": self._export(), "scaler": scaler and scaler.state_dict()}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Copy the result of `state_dict` into the live state. Raises RecoveryError if it does not fit."""
        trainer = self._trainer
        self._load(state["weights"])
        if state["scaler"] is not None:
            trainer.accelerator.scaler.load_state_dict(state["scaler"])

    def _export(self) -> Mapping[str, Tensor]:
        return export_weights(self._trainer.model)

    def _load(self, weights: Mapping[str, Tensor]) -> None:
        load_weights(self._trainer.model, weights)


class LiveShard(LiveState):
    """The state of a trainer whose model has DTensors, from FSDP2 or tensor parallelism."""

    @override
    def count_shards(self, world_size: int) -> int:
        parameters = list_sharded_parameters(self._trainer.model).values()
        # FSDP does not average the gradients of the parameters that it ignores, so each rank has its own.
        has_own = any(parameter.requires_grad and not dtensors.is_dtensor(parameter) for parameter in parameters)
        return world_size if has_own else dtensors.count_shards(parameters, world_size)

    @override
    def list_weights(self) -> list[Tensor]:
        parameters = list_sharded_parameters(self._trainer.model).values()
        return dtensors.list_local_tensors([parameter for parameter in parameters if parameter.requires_grad])

    @override
    def _export(self) -> Mapping[str, Tensor]:
        return export_shard(self._trainer.model)

    @override
    def _load(self, weights: Mapping[str, Tensor]) -> None:
        load_shard(self._trainer.model, weights)


class LiveEngine(LiveState):
    """The state of a trainer with DeepSpeed, whose engine exists only when training begins."""

    _zero: ZeroState | None = None
    _obstacle = ""

    @override
    def prepare_tracking(self, session: TrainingSession, roots: StateRoots) -> StateRoots:
        engine = self._trainer.model_wrapped
        self._obstacle = find_obstacle(engine) if is_engine(engine) else "the Trainer has no DeepSpeed engine"
        if is_engine(engine) and (note := describe_overridden_settings(engine)):
            session.status.add_note(note)
        if self._obstacle:
            session.disable_snapshots(self._obstacle)
            return roots
        zero = self._zero = ZeroState(engine)
        # The tracker enters no engine, but a reference model inside one may follow the trained model.
        engines = {name: value for name, value in vars(self._trainer).items() if is_engine(value)}
        others = {f"trainer.{name}.module": value.module for name, value in engines.items() if value is not engine}
        return replace(
            roots,
            objects={**roots.objects, **others, "the counters of DeepSpeed": zero.counters},
            get_optimizers=lambda: [zero.optimizer],
            get_partitions=lambda _: zero.list_partitions(),
            is_opaque=False,
            describe_layout=lambda: "/zero",  # The record of a job that had an obstacle has other names.
        )

    @override
    def count_shards(self, world_size: int) -> int:
        return world_size

    @override
    def list_weights(self) -> list[Tensor]:
        return self._zero.list_weights() if self._zero is not None else super().list_weights()

    @override
    def _export(self) -> Mapping[str, Tensor]:
        assert self._zero is not None
        return self._zero.state_dict()

    @override
    def _load(self, weights: Mapping[str, Tensor]) -> None:
        if self._zero is None:
            raise RecoveryError(f"the snapshot cannot be loaded: {self._obstacle}")
        self._zero.load_state_dict(fit_buffers(list_buffers(self._zero.engine.module), weights, self._export))


def make_live_state(trainer: Any) -> LiveState:
    """Return the kind of state that fits the trainer's form of parallelism."""
    if trainer.is_deepspeed_enabled:
        return LiveEngine(trainer)
    return LiveShard(trainer) if uses_fsdp2(trainer) or is_sharded_at_load(trainer) else LiveState(trainer)
