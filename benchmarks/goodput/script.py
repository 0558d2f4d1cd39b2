"""The DDP loop that torchrun and disttrain run. Imports nothing of disttrain, under which it never saves."""

from __future__ import annotations

import threading
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from benchmarks.recovery import workload
from benchmarks.recovery.systems.torchrun_script import save


class AsyncCheckpoint:
    """Copies the state into reused buffers, which a thread writes without checksums or fsync while training goes on."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._buffers: list[torch.Tensor] = []
        self._writer: threading.Thread | None = None

    def save(self, model: nn.Module, optimizer: workload.RecordingSGD) -> None:
        """Start a save, unless the previous one is still being written."""
        if self._writer and self._writer.is_alive():
            return
        tensors = [t for p in model.parameters() for t in (p.detach(), optimizer.state[p]["momentum_buffer"])]
        self._buffers = self._buffers or [torch.empty_like(tensor) for tensor in tensors]
        for buffer, tensor in zip(self._buffers, tensors, strict=True):
            buffer.copy_(tensor)
        self._writer = threading.Thread(target=self._write, args=(optimizer.finished,), daemon=True)
        self._writer.start()

    def load(self, model: nn.Module, optimizer: workload.RecordingSGD) -> None:
        """Restore the last complete save, if there is one."""
        if self._file.exists():
            state = torch.load(self._file, mmap=True)
            tensors = iter(state["tensors"])
            for parameter in model.parameters():
                parameter.detach().copy_(next(tensors))
                optimizer.state[parameter]["momentum_buffer"] = next(tensors).clone()
            optimizer.param_groups[0]["finished"] = state["step"]

    def _write(self, step: int) -> None:
        torch.serialization.set_crc32_options(False)
        save(self._file, {"step": step, "tensors": self._buffers})


def main() -> None:
    """Train until the process is killed."""
    settings = workload.settings()
    save_steps = int(settings.get("save_steps", "0"))
    dist.init_process_group("gloo")
    rank = dist.get_rank()
    data = workload.Samples()
    recorder = workload.StepRecorder(settings["step_log"], int(settings["digest_every"]))
    model = workload.model(int(settings["megabytes"]))
    ddp_model = DistributedDataParallel(model, gradient_as_bucket_view=True)
    optimizer = workload.RecordingSGD(model.parameters(), recorder)
    checkpoint = AsyncCheckpoint(Path(settings["folder"]) / "checkpoint.pt")
    checkpoint.load(model, optimizer)
    for step in range(optimizer.finished, 10**6):
        inputs, targets = workload.batch(data, step, rank, dist.get_world_size())
        optimizer.zero_grad()
        recorder.loss(ddp_model(inputs), targets).backward()
        optimizer.step()
        if rank == 0 and save_steps and optimizer.finished % save_steps == 0:
            checkpoint.save(model, optimizer)


if __name__ == "__main__":
    main()
