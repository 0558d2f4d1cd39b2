"""The saves of tuned torchrun, which are as cheap as we can make them: without checksums, fsync or pickle."""

from __future__ import annotations

import os
import threading
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import torch


class OverlappedCheckpoint:
    """Copies the state of SGD during the next passes, and then overwrites the older of two files in the background.

    Args:
        folder: The folder of the files.
        optimizer: Its next step waits for the copy.
        has_idle_cores: Whether the write can have the lowest priority and still finish soon.

    Attributes:
        step: The step of the last save that was started or loaded.
    """

    def __init__(self, folder: Path, optimizer: torch.optim.SGD, *, has_idle_cores: bool) -> None:
        self.step = 0
        self._folder = folder
        self._optimizer = optimizer
        self._parameters = optimizer.param_groups[0]["params"]
        self._sizes = [parameter.numel() for parameter in self._parameters for _ in range(2)]
        self._buffer = torch.empty(sum(self._sizes))
        self._slot = 0
        self._copier = ThreadPoolExecutor(1)
        self._writer = ThreadPoolExecutor(1, initializer=_lower_priority if has_idle_cores else None)
        self._copying: Future[None] | None = None
        self._writing: Future[None] | None = None
        optimizer.register_step_pre_hook(self._wait_for_copy)

    def start_save(self, step: int) -> None:
        """Start a save, unless the previous one is still being written."""
        if self._writing:
            if not self._writing.done():
                return
            self._writing.result()
        self.step = step
        self._copying = self._copier.submit(self._copy)
        self._writing = self._writer.submit(self._write, self._copying, step)

    def load(self) -> int:
        """Restore the last complete save, and return its step, or 0 if there is none."""
        if (latest := self._folder / "latest").exists():
            self.step, self._slot = map(int, latest.read_text().split())
            parts = torch.from_file(str(self._folder / f"state-{self._slot}"), size=len(self._buffer)).split(
                self._sizes
            )
            for parameter, weight, momentum in zip(self._parameters, parts[::2], parts[1::2], strict=True):
                parameter.detach().view(-1).copy_(weight)
                self._optimizer.state[parameter]["momentum_buffer"] = momentum.view_as(parameter).clone()
        return self.step

    def _wait_for_copy(self, *_: object) -> None:
        if self._copying:
            self._copying.result()

    def _copy(self) -> None:
        tensors = [t for p in self._parameters for t in (p.detach(), self._optimizer.state[p]["momentum_buffer"])]
        for part, tensor in zip(self._buffer.split(self._sizes), tensors, strict=True):
            part.copy_(tensor.view(-1))

    def _write(self, copying: Future[None], step: int) -> None:
        copying.result()
        self._slot = 1 - self._slot
        (path := self._folder / f"state-{self._slot}").touch()
        with path.open("r+b") as file:  # Truncating the file would free its pages, only to allocate them again.
            file.write(self._buffer.numpy().data)
        (pending := self._folder / "latest.new").write_text(f"{step} {self._slot}")
        pending.replace(self._folder / "latest")


def _lower_priority() -> None:
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), 19)
