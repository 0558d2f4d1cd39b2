"""The torchft training script, with one replica group per rank. It runs in torchft's virtual environment.

Gradients go through `Manager.allreduce`, because the DistributedDataParallel of torchft 0.2.0 does not survive a peer's
failure on gloo (`assert fut._fut` fails in every survivor). Checkpoints are written at the same interval as in the
other systems. A restarted rank gets its state from a peer and does not read them, which would only slow it down.
"""

from __future__ import annotations

import os
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torchft import Manager, Optimizer, ProcessGroupGloo  # type: ignore[import-not-found]

from benchmarks.recovery import workload
from benchmarks.recovery.systems.torchrun_script import save

TIMEOUT = timedelta(seconds=30)
"""Long enough for 400 MB on a busy machine. A failed peer is detected sooner, by its closed connection."""


def main() -> None:
    """Train until the process is killed."""
    settings = workload.settings()
    file = Path(settings["folder"]) / "checkpoint.pt"
    every = int(settings["every_steps"])
    rank = int(settings["rank"])
    # within the replica group
    os.environ["RANK"] = "0"
    os.environ["WORLD_SIZE"] = "1"
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    model = workload.model(int(settings["megabytes"]))
    rank_and_size: list[int] = [rank, 1]
    recorder = workload.StepRecorder(
        settings["step_log"], int(settings["digest_every"]), lambda: (rank_and_size[0], rank_and_size[1])
    )
    inner = workload.RecordingSGD(model.parameters(), recorder)

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        inner.load_state_dict(state["optimizer"])

    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT), load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": inner.state_dict()},
        min_replica_size=1, replica_id=f"replica-{rank}", store_addr="127.0.0.1", store_port=store.port,
        rank=0, world_size=1, timeout=TIMEOUT, hostname="127.0.0.1", lighthouse_addr=settings["lighthouse"],
        heartbeat_interval=timedelta(milliseconds=50),
    )  # fmt: skip
    optimizer = Optimizer(manager, inner)
    data = workload.Samples()
    while True:
        optimizer.zero_grad()  # This also starts the quorum.
        inputs, targets = workload.batch(data, manager.current_step(), rank, int(settings["ranks"]))
        torch.autograd.backward(recorder.loss(model(inputs), targets))
        for work in [manager.allreduce(p.grad) for p in model.parameters() if p.grad is not None]:
            work.wait()
        rank_and_size[1] = manager.num_participants()
        optimizer.step()
        if rank == 0 and inner.finished and inner.finished % every == 0:
            save(file, {"model": model.state_dict(), "optimizer": inner.state_dict()})


if __name__ == "__main__":
    main()
