"""The training run of `run_time`, as a `Task` and as a hand-written loop with DCP.

    python -m benchmarks.checkpoint.run_time_program FOLDER MEGABYTES EVERY_STEPS CHECKPOINTS process|thread|none

Both sides append events to `FOLDER/events`: the time of the first step, and one line per durable checkpoint.
"""

from __future__ import annotations

import os
import shutil
import sys
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import TensorDataset

WIDTH = 1024
BATCH_SIZE = 32
SAMPLES = 1024
KEEP = 2
START = "start"
CHECKPOINT = "checkpoint"


def make_model(megabytes: int) -> nn.Module:
    """Build an MLP whose weights and AdamW moments total about `megabytes`."""
    torch.manual_seed(0)
    layers = max(1, round(megabytes * 1e6 / (3 * 4 * (WIDTH * WIDTH + WIDTH))))
    return nn.Sequential(*(m for _ in range(layers) for m in (nn.Linear(WIDTH, WIDTH), nn.LayerNorm(WIDTH))))


def make_data() -> TensorDataset:
    """Return random inputs and targets."""
    return TensorDataset(*torch.randn(2, SAMPLES, WIDTH, generator=torch.Generator().manual_seed(1)))


def make_optimizer(parameters: Any) -> torch.optim.Optimizer:
    """Return the optimizer of both sides."""
    return torch.optim.AdamW(parameters, lr=1e-4, fused=True)


def log_event(folder: Path, name: str) -> None:
    """Append an event with the time on the monotonic clock, which all processes share."""
    with (folder / "events").open("a") as file:
        file.write(f"{name} {time.monotonic()}\n")


def build(folder: str, megabytes: int, every_steps: int, checkpoints: int, wait: bool) -> Any:
    """Build the task. With `wait`, it waits for each checkpoint before the next, which disttrain would postpone."""
    from disttrain_runtime.task import Task

    directory = Path(folder)
    steps_taken = 0

    def after_update(*_: object) -> None:
        nonlocal steps_taken
        steps_taken += 1
        if steps_taken == 1:
            log_event(directory, START)
        if wait and steps_taken % every_steps == 0 and steps_taken > every_steps:
            previous = steps_taken - every_steps
            while not any(int(path.name[5:]) >= previous for path in directory.glob("job/checkpoints/step-*")):
                time.sleep(0.005)
            log_event(directory, CHECKPOINT)

    def make_hooked_optimizer(parameters: Any) -> torch.optim.Optimizer:
        optimizer = make_optimizer(parameters)
        optimizer.register_step_post_hook(after_update)
        return optimizer

    return Task(
        model=make_model(megabytes), train_data=make_data(), loss=nn.functional.mse_loss,
        optimizer=make_hooked_optimizer, batch_size=BATCH_SIZE, steps=every_steps * checkpoints,
    )  # fmt: skip


class DcpSaver:
    """`async_save` with a reused stager, a cached plan and fsync. A thread deletes old checkpoints."""

    def __init__(self, folder: Path, kind: str) -> None:
        from torch.distributed.checkpoint import DefaultSavePlanner
        from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions
        from torch.distributed.checkpoint.state_dict_saver import AsyncCheckpointerType

        self._folder = folder
        self._type = AsyncCheckpointerType(kind)
        options = StagingOptions(
            use_pinned_memory=False, use_shared_memory=kind == "process", use_async_staging=False,
            use_non_blocking_copy=False,
        )  # fmt: skip
        self._stager = DefaultStager(options)
        self._planner = DefaultSavePlanner(enable_plan_caching=True)
        self._cleaner = ThreadPoolExecutor(1)
        self._paths = list[Path]()
        self._pending: Future[Any] | None = None

    def start_process(self) -> None:
        """Start DCP's writer process, which imports torch, so that the timed run does not include that."""
        import torch.distributed.checkpoint as dcp

        path = self._folder / "warm-up"
        dcp.async_save({"x": torch.ones(1)}, checkpoint_id=path, async_checkpointer_type=self._type).result()  # type: ignore[union-attr]

    def save(self, state: dict[str, Any], step: int) -> None:
        """Wait for the previous save, whose buffers this one reuses, and start the next."""
        import torch.distributed.checkpoint as dcp

        self.wait()
        self._paths.append(self._folder / f"step-{step}")
        self._pending = dcp.async_save(  # type: ignore[assignment]
            state, storage_writer=dcp.FileSystemWriter(self._paths[-1], sync_files=True), planner=self._planner,
            async_checkpointer_type=self._type, async_stager=self._stager,
        )  # fmt: skip

    def wait(self) -> None:
        """Wait until the latest checkpoint is durable."""
        if self._pending is not None:
            self._pending.result()
            self._pending = None
            log_event(self._folder, CHECKPOINT)
            if len(self._paths) > KEEP:
                self._cleaner.submit(shutil.rmtree, self._paths.pop(0))


def train_with_dcp(folder: Path, megabytes: int, every_steps: int, checkpoints: int, kind: str) -> None:
    """Train in a plain loop. With the kind "none", nothing is saved."""
    torch.distributed.init_process_group("gloo")
    model = make_model(megabytes)
    data = make_data()
    optimizer = make_optimizer(model.parameters())
    saver = DcpSaver(folder, kind) if kind != "none" else None
    if saver is not None:
        saver.start_process()
    for step in range(1, every_steps * checkpoints + 1):
        batch: tuple[Tensor, ...] = data[torch.randint(SAMPLES, (BATCH_SIZE,))]
        optimizer.zero_grad()
        torch.autograd.backward(nn.functional.mse_loss(model(batch[0]), batch[1]))
        optimizer.step()
        if step == 1:
            log_event(folder, START)
        if saver is not None and step % every_steps == 0:
            saver.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, step)
    if saver is not None:
        saver.wait()


if __name__ == "__main__":
    train_with_dcp(Path(sys.argv[1]), int(sys.argv[2]), int(sys.argv[3]), int(sys.argv[4]), sys.argv[5])
    os._exit(0)  # The worker of disttrain skips the interpreter's shutdown too.
