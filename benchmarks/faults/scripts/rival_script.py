"""The loop `plain`, as a careful team would write it for torchrun. With --heartbeats, it reports to NVRx."""

import copy
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader
from workload import OPTIONS, RANK, WORLD_SIZE, Model, Rows, log_step, print_digest

CHECKPOINT = Path(OPTIONS.output_dir, "checkpoint.pt")


def write_checkpoint(state: dict[str, Any]) -> None:
    """Replace the checkpoint atomically, without a checksum or fsync."""
    CHECKPOINT.parent.mkdir(parents=True, exist_ok=True)
    torch.save(state, pending := CHECKPOINT.with_suffix(".new"))
    pending.replace(CHECKPOINT)


def load_checkpoint(model: Model, optimizer: torch.optim.Optimizer) -> int:
    """Restore the checkpoint that rank 0 reads, and return its step, or 0 if there is none. Collective."""
    states = [torch.load(CHECKPOINT) if RANK == 0 and CHECKPOINT.exists() else None]
    dist.broadcast_object_list(states)
    if (state := states[0]) is None:
        return 0
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])
    return state["step"]


def main() -> None:
    """Train, and start a save in the background after every step unless the previous save is still running."""
    dist.init_process_group("gloo", timeout=timedelta(seconds=OPTIONS.timeout_seconds))
    monitor = None
    if OPTIONS.heartbeats:
        from nvidia_resiliency_ext.fault_tolerance import RankMonitorClient

        monitor = RankMonitorClient()
        monitor.init_workload_monitoring()
    model = Model()
    optimizer = torch.optim.AdamW(model.parameters())
    start = load_checkpoint(model, optimizer)
    # Otherwise DDP reorders its buckets after each first step, and a restart of three ranks changes the rounding.
    wrapped = DistributedDataParallel(model, find_unused_parameters=True)
    rows = Rows()
    loader = DataLoader(rows, sampler=range(start * WORLD_SIZE + RANK, len(rows), WORLD_SIZE))
    writer = ThreadPoolExecutor(1)
    saving: Future[None] | None = None
    for step, batch in enumerate(loader, start + 1):
        optimizer.zero_grad()
        wrapped(**batch)["loss"].backward()
        torch.nn.utils.get_total_norm([each.grad for each in model.parameters()], error_if_nonfinite=True)
        optimizer.step()
        log_step(step)
        if monitor:
            monitor.send_heartbeat()
        if RANK == 0 and (saving is None or saving.done()):
            if saving:
                saving.result()
            state = {"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}
            saving = writer.submit(write_checkpoint, copy.deepcopy(state))
    writer.shutdown()
    print_digest(model)
    if monitor:
        monitor.shutdown_workload_monitoring()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
