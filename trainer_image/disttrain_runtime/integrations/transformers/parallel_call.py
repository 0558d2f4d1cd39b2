"""`ParallelTrainerCall`: resumes a model that `from_pretrained` has sharded, as with tensor parallelism.

The trainer can neither save the optimizer of such a model nor load its weights. So each rank writes its own shard, and
the session writes the optimizers. Only the result also has the whole model, because rank zero must gather it.
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from typing_extensions import override

from disttrain_contract.export import TRAINER_RANK_WEIGHTS
from disttrain_runtime.errors import InexactRecoveryError
from disttrain_runtime.integrations.transformers.call import Method
from disttrain_runtime.integrations.transformers.epoch_call import EpochTrainerCall
from disttrain_runtime.integrations.transformers.resumer import TrainerResumer
from disttrain_runtime.integrations.transformers.writer import SAVE_METHODS, CheckpointWriter
from disttrain_runtime.rank.connection import report_fixed_workers
from disttrain_runtime.recovery.client import Start, get_saved_world_size
from disttrain_runtime.recovery.restore.load import convert_to_recovery_error
from disttrain_runtime.recovery.saving.save import Draft
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.serialization.packed import PackedState
from disttrain_runtime.system.patching import Handler


class _ShardResumer(TrainerResumer):
    """Leaves the weights to `ParallelTrainerCall.load_files`."""

    @override
    def load_weights(self, original: Method, checkpoint: str, *args: Any, **kwargs: Any) -> None:
        if self.saved is None:  # The script has named this checkpoint.
            original(checkpoint, *args, **kwargs)


class _ShardWriter(CheckpointWriter):
    """Writes one file of weights for each rank."""

    @property
    @override
    def can_use_script_checkpoints(self) -> bool:
        return False

    @override
    def _write_trainer_files(self, draft: Draft) -> None:
        trainer = self._trainer
        with ExitStack() as patches:
            patches.enter_context(
                SAVE_METHODS.apply(self._save_scheduler, owner=trainer, name="_save_optimizer_and_scheduler")
            )
            if not draft.is_result:
                patches.enter_context(SAVE_METHODS.apply(_create_directory, owner=trainer, name="save_model"))
            super()._write_trainer_files(draft)
        with draft.catch_write_errors():
            shard = _open_shard(draft.path, self._session.group.rank, os.O_WRONLY | os.O_CREAT)
            shard.write(PackedState(self._live.state_dict()))


class ParallelTrainerCall(EpochTrainerCall):
    """A call whose checkpoints have one file of weights for each rank."""

    _writer_class = _ShardWriter
    _resumer_class = _ShardResumer

    @override
    def train(self, start: Start) -> Any:
        group = self._session.group
        if (saved_size := get_saved_world_size(start)) and saved_size != group.world_size:
            raise InexactRecoveryError(
                f"the checkpoint of a model that from_pretrained has sharded needs the same number of ranks, "
                f"{saved_size}, but the job has {group.world_size}. Run the job at its earlier size"
            )
        report_fixed_workers(group.world_size // group.local_world_size)
        return super().train(start)

    @override
    def load_files(self, directory: Path) -> None:
        with convert_to_recovery_error("the weights cannot be loaded"):
            self._live.load_state_dict(_open_shard(directory, self._session.group.rank, os.O_RDONLY).read())


def _create_directory(_save: Handler, output_dir: str, **_: Any) -> None:
    Path(output_dir).mkdir(exist_ok=True)


def _open_shard(directory: Path, rank: int, flags: int) -> StateFile:
    return StateFile(directory / TRAINER_RANK_WEIGHTS.format(rank), flags)
