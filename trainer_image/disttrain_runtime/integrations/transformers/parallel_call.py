"""`ParallelTrainerCall`: resumes a model that `from_pretrained` has sharded, as with tensor parallelism.

The trainer can neither save the optimizer of such a model nor load its weights. So each rank writes its own shard, and
the session writes the optimizers. Only the result also has the whole model, because rank zero must gather it.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from typing_extensions import override

from disttrain_contract.export import TRAINER_RANK_WEIGHTS
from disttrain_runtime.errors import InexactRecoveryError
from disttrain_runtime.integrations.transformers.call import SAVE_METHODS, Method
from disttrain_runtime.integrations.transformers.epoch_call import EpochTrainerCall
from disttrain_runtime.integrations.transformers.live_state import LiveShard
from disttrain_runtime.rank.connection import report_fixed_workers
from disttrain_runtime.recovery.client import Start, get_saved_world_size
from disttrain_runtime.recovery.restore.load import convert_to_recovery_error
from disttrain_runtime.recovery.saving.save import Draft
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.serialization.packed import PackedState
from disttrain_runtime.system.patching import Handler


class ParallelTrainerCall(EpochTrainerCall):
    """A call whose checkpoints have one file of weights for each rank."""

    def __init__(self, trainer: Any, session: TrainingSession, train: Method, arguments: Mapping[str, Any]) -> None:
        super().__init__(trainer, session, train, arguments)
        self._live = LiveShard(trainer)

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
            self._live.load_state_dict(self._open_shard(directory, os.O_RDONLY).read())

    @override
    def _load_weights(self, original: Method, checkpoint: str, *args: Any, **kwargs: Any) -> None:
        if self._saved is None:  # The script has named this checkpoint.
            original(checkpoint, *args, **kwargs)

    @property
    @override
    def _can_use_script_checkpoints(self) -> bool:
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
            self._open_shard(draft.path, os.O_WRONLY | os.O_CREAT).write(PackedState(self._live.state_dict()))

    def _open_shard(self, directory: Path, flags: int) -> StateFile:
        return StateFile(directory / TRAINER_RANK_WEIGHTS.format(self._session.group.rank), flags)


def _create_directory(_save: Handler, output_dir: str, **_: Any) -> None:
    Path(output_dir).mkdir(exist_ok=True)
