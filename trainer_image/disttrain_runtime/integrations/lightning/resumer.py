"""`FitResumer`: has Lightning load a snapshot or a checkpoint at the moments at which `fit` needs its parts."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from types import ModuleType
from typing import Any

from torch import Tensor

from disttrain_runtime.integrations.lightning import files, hparams, resize, resume, shards, snapshot, support
from disttrain_runtime.integrations.lightning.data import DataTracker
from disttrain_runtime.integrations.lightning.resume import ResumePoint
from disttrain_runtime.integrations.lightning.scaler import BatchScaler
from disttrain_runtime.recovery.client import (
    Finished,
    FromCheckpoint,
    FromScript,
    FromSnapshot,
    Start,
    get_checkpoint_path,
    get_saved_world_size,
    has_optimizers,
)
from disttrain_runtime.recovery.restore.load import convert_to_recovery_error
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.state.buffers import fit_buffers, list_buffers
from disttrain_runtime.recovery.state.rank_state import export_shard, export_weights
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.torch_compat.pytree import tree_map_only

_MEMORY_PATH = "<memory of this pod>"
"""Lightning calls the hooks of a resume only if it has a path, which it also prints."""
_LOAD_PROBLEM = "the state in memory cannot be loaded"

CONNECTOR = Patch(
    "lightning.pytorch.trainer.connectors.checkpoint_connector:_CheckpointConnector.{restore_loops, "
    "restore_datamodule, _restore_modules_and_callbacks, resume_start, dump_checkpoint}",
    feature=Feature.LIGHTNING,
    scope=Scope.BLOCK,
)
STRATEGY = Patch(
    "lightning.pytorch.strategies:Strategy.{load_checkpoint, load_model_state_dict, load_optimizer_state_dict, "
    "lightning_module_state_dict, optimizer_state, optimizer_step, setup_optimizers}",
    feature=Feature.LIGHTNING,
    scope=Scope.BLOCK,
)
_LOAD_FILE = Patch(
    "lightning.pytorch.plugins:TorchCheckpointIO.load_checkpoint", feature=Feature.LIGHTNING, scope=Scope.BLOCK
)


@dataclass(eq=False)
class FitResumer:
    """The start of one call of `Trainer.fit`. Each hook takes the method that it replaces as its first argument.

    Attributes:
        ckpt_path: The script's own argument of `fit`.
        options: Its other arguments for the load of a checkpoint.
        point: Where to resume, until that is done.
        has_started: Whether the set-up hooks have run.
        load_postponed: Loads the weights that these hooks were not meant to see.
        saved_weights: The weights of a snapshot, until they are restored.
    """

    package: ModuleType
    trainer: Any
    session: TrainingSession
    data: DataTracker
    scaler: BatchScaler
    start: Start
    ckpt_path: Any
    options: dict[str, Any]

    def __post_init__(self) -> None:
        self.is_finished = isinstance(self.start, Finished)
        self.is_plain = isinstance(self.start, FromScript) and self.start.is_plain
        self.point: ResumePoint | None = None
        self.has_started = False
        self.load_postponed: Callable[[], None] = skip_call
        self.saved_weights: Mapping[str, Tensor] = {}
        self._packed: Mapping[str, Any] = {}
        self._model = self.trainer.lightning_module
        self._is_parallel = support.is_model_parallel(self.package, self.trainer.strategy)

    def attach(self, patches: ExitStack) -> Any:
        """Hook into Lightning's load until `patches` is closed, and return the path that it must be given."""
        trainer, start, ckpt_path = self.trainer, self.start, self.ckpt_path
        path = get_checkpoint_path(start)
        if isinstance(start, FromSnapshot):
            ckpt_path = _MEMORY_PATH
        elif isinstance(start, FromCheckpoint | Finished):
            self.point = resume.read_resume_point(start.path, self.session.group.rank, start.world_size)
            ckpt_path = self.point.file
        elif path is not None and self.is_plain:
            ckpt_path = path / resume.CHECKPOINT_FILE
        elif path or files.to_local_path(ckpt_path):
            ckpt_path = path
        has_point = isinstance(start, FromSnapshot) or self.point is not None
        if (has_point or self.is_plain) and "weights_only" in self.options:
            self.options = {**self.options, "weights_only": False}
        is_resuming = has_point and not (self.point is not None and self.point.is_end)
        patches.enter_context(self.data.attach(is_resuming=is_resuming or self.is_finished))
        if has_point:
            _load_on_cpu(patches, trainer.strategy.checkpoint_io)
            patches.callback(self.scaler.undo)
            steps: dict[str, Handler] = {
                "_restore_modules_and_callbacks": self._restore_modules,
                "resume_start": self._load_with_credentials,
                "restore_loops": skip_call,
                "restore_datamodule": self._restore_datamodule,
            }
            patches.enter_context(CONNECTOR.apply_each(steps, owner=trainer._checkpoint_connector))
            loads: dict[str, Handler] = {"load_optimizer_state_dict": skip_call} if has_optimizers(start) else {}
            if support.is_replicated(self.package, trainer.strategy):
                loads["load_model_state_dict"] = self._load_model
            patches.enter_context(STRATEGY.apply_each(loads, owner=trainer.strategy))
        note: dict[str, Handler] = {"_restore_modules_and_callbacks": self._note_buffers}
        patches.enter_context(CONNECTOR.apply_each(note, owner=trainer._checkpoint_connector))
        return ckpt_path and str(ckpt_path)

    def _load_with_credentials(self, load: Handler, *args: Any, **kwargs: Any) -> None:
        load(*args, **kwargs)
        hparams.restore_credentials(self.trainer, self.trainer._checkpoint_connector._loaded_checkpoint)

    def _note_buffers(self, restore: Handler, *args: Any, **kwargs: Any) -> None:
        list_buffers(self._model)  # A load and the sanity check both come before the session tracks the model.
        restore(*args, **kwargs)

    def _load_model(self, load: Handler, checkpoint: Mapping[str, Any], **options: Any) -> None:
        if self.point is not None and not self.has_started:  # The set-up hooks must see the initial weights.
            weights = {"state_dict": checkpoint["state_dict"]}
            self.load_postponed = partial(_load_fitted, self._model, load, weights, **options)
        elif self.point is not None:
            _load_fitted(self._model, load, checkpoint, **options)
        else:
            load(checkpoint, **options)

    def _restore_modules(self, restore: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Load the checkpoint and the callbacks when Lightning would, because later hooks may depend on them."""
        point = self._read_point()
        snapshot.restore_checkpoint_fields(self.trainer, point.own)
        if point.file is not None:
            with self._apply_supplement(point):
                restore(str(point.file), **self.options)  # Lightning omits them if it restores after the set-up.
        else:
            # The set-up hooks must see the initial weights, as they did the first time.
            with (
                self._provide_checkpoint((export_shard if self._is_parallel else export_weights)(self._model)),
                STRATEGY.apply(skip_call, owner=self.trainer.strategy, name="load_model_state_dict"),
            ):
                restore(*args, **kwargs)
            self.trainer._checkpoint_connector._ckpt_path = self.ckpt_path
        snapshot.restore_callbacks(self.trainer, point.own)
        if point.own.data is not None:
            self.data.load_datamodule(point.own.data)

    def _read_point(self) -> ResumePoint:
        # The state has been arriving while the `setup` hooks ran.
        self.point = self.point or self._read_snapshot()
        self.point = self.scaler.scale(self.point, is_finished=self.is_finished)
        return self.point

    def set_up_data(self, set_up: Callable[[], None]) -> None:
        """Create the loaders, which a `setup` hook may ask for before Lightning restores anything."""
        if self.point is not None or (isinstance(self.start, FromSnapshot) and not self.has_started):
            self._read_point()
        if self.scaler.scaled_batch is None:
            position = None if self.point is None else self.point.own.data
            self.data.set_up(set_up, position, is_tracked=self.has_started)
        else:
            resize.set_up_scaled_data(set_up, self.trainer, self.scaler.scaled_batch, self.session.sizes)

    def _read_snapshot(self) -> ResumePoint:
        position = tree_map_only(Tensor, Tensor.cpu, self.session.read_position())  # The GPU may have no room later.
        self._packed = position["checkpoint"]
        with convert_to_recovery_error(_LOAD_PROBLEM):
            world_size = get_saved_world_size(self.start) or self.trainer.world_size
            return resume.unpack_resume_point(position["point"], world_size)

    @contextmanager
    def _provide_checkpoint(self, weights: Mapping[str, Tensor]) -> Iterator[None]:
        """Let Lightning load the snapshot's checkpoint with these weights inside the block. Collective."""
        with convert_to_recovery_error(_LOAD_PROBLEM):
            checkpoint = resume.unpack_objects(self._packed, weights)
            resume.add_rank_zero_entries(checkpoint, self.session.group)
            with STRATEGY.apply(lambda *_, **__: checkpoint, owner=self.trainer.strategy, name="load_checkpoint"):
                yield

    @contextmanager
    def _apply_supplement(self, point: ResumePoint) -> Iterator[None]:
        """Complete the sharded checkpoint that Lightning loads inside the block."""
        trainer = self.trainer
        with ExitStack() as patches:
            if self._is_parallel and point.supplement is not None:
                load = partial(
                    shards.load_checkpoint, trainer, point.supplement, point.world_size != trainer.world_size
                )
                patches.enter_context(STRATEGY.apply(load, owner=trainer.strategy, name="load_checkpoint"))
            yield

    def _restore_datamodule(self, restore: Callable[[], None]) -> None:
        if self.point is not None and self.point.is_end:  # Within an epoch, `DataTracker` does this.
            restore()

    def load_tensors(self, point: ResumePoint) -> None:
        """Load the weights and the optimizers, which hooks and the repeated batch may have changed."""
        trainer = self.trainer
        with self._provide_checkpoint(self.saved_weights) if point.file is None else self._apply_supplement(point):
            trainer._checkpoint_connector.restore(str(point.file or _MEMORY_PATH), **self.options)

    def finish(self) -> None:
        """Have the session restore and check the state, and release the snapshot. Collective."""
        self.session.restore()
        self._packed = self.saved_weights = {}
        self.trainer._checkpoint_connector._ckpt_path = self.ckpt_path  # `trainer.ckpt_path` returns this.


def _load_fitted(model: Any, load: Handler, checkpoint: Mapping[str, Any], **options: Any) -> None:
    saved = checkpoint["state_dict"]
    if fit_buffers(list_buffers(model), saved, model.state_dict).keys() != saved.keys():
        options["strict"] = False  # The session restores the other buffers, and checks all weights.
    load(checkpoint, **options)


def _load_on_cpu(patches: ExitStack, plugin: Any) -> None:
    """Replace Lightning's default `map_location`, a function, with which torch cannot load a tensor subclass."""

    def load_on_cpu(load: Handler, /, *args: Any, **options: Any) -> Any:
        return load(*args, **{"map_location": "cpu", **options})

    plugin = getattr(plugin, "checkpoint_io", None) or plugin  # `AsyncCheckpointIO` wraps another plugin.
    if getattr(plugin.load_checkpoint, "__qualname__", "") == "TorchCheckpointIO.load_checkpoint":
        patches.enter_context(_LOAD_FILE.apply(load_on_cpu, owner=plugin))


def skip_call(*_: Any, **__: Any) -> None:
    """Take the place of a method that must not run."""
