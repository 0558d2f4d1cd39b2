"""The saves of the rival: torch's `async_save` at its best, with pinned staging and a separate process."""

from __future__ import annotations

from concurrent.futures import Future
from pathlib import Path
from typing import Any

import torch
import torch.distributed.checkpoint as dcp
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

from benchmarks.gpu import INTERVAL_FILE


class AsyncSaver:
    """Stages the state during the next passes, and overwrites the older of two checkpoints without fsync.

    Attributes:
        count: The number of saves that this process has begun.
    """

    def __init__(self, folder: Path, model: torch.nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self.count = 0
        self._folder = folder
        self._model = model
        self._optimizer = optimizer
        has_gpu = torch.cuda.is_available()
        self._stager = DefaultStager(StagingOptions(use_pinned_memory=has_gpu, use_non_blocking_copy=has_gpu))
        self._step = self._slot = 0
        self._staging: Future[None] | None = None
        self._writing: Future[None] | None = None
        optimizer.register_step_pre_hook(self._wait_for_staging)

    def load(self) -> int:
        """Restore the last complete save, and return its step, or 0 if there is none."""
        if (latest := self._folder / "latest").exists():
            self._step, self._slot = map(int, latest.read_text().split())
            state = self._get_state()
            dcp.load(state, checkpoint_id=self._folder / f"state-{self._slot}")
            set_state_dict(
                self._model, self._optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"]
            )
        return self._step

    def save_if_due(self, step: int) -> None:
        """Begin a save if the interval has passed and the previous save is complete."""
        if self._writing:
            if not self._writing.done():
                return
            self._writing.result()
            self._writing = None
            (pending := self._folder / "latest.new").write_text(f"{self._step} {self._slot}")
            pending.replace(self._folder / "latest")
        if step - self._step < int((self._folder / INTERVAL_FILE).read_text()):
            return
        self._step, self._slot = step, 1 - self._slot
        self.count += 1
        response: Any = dcp.async_save(
            self._get_state(),
            storage_writer=dcp.FileSystemWriter(self._folder / f"state-{self._slot}", sync_files=False),
            async_checkpointer_type=AsyncCheckpointerType.PROCESS,
            async_stager=self._stager,
        )
        self._staging, self._writing = response.staging_completion, response.upload_completion

    def _get_state(self) -> dict[str, Any]:
        return dict(zip(("model", "optimizer"), get_state_dict(self._model, self._optimizer), strict=True))

    def _wait_for_staging(self, *_: object) -> None:
        if self._staging:
            self._staging.result()
