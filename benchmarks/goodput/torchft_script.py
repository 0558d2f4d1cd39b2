"""The paced loop for torchft, with one replica group per rank. It runs in torchft's virtual environment.

Gradients go through `Manager.allreduce`, because the DistributedDataParallel of torchft 0.2.0 does not survive a peer's
failure on gloo (`assert fut._fut` fails in every survivor). A restarted rank gets its state from a peer.
"""

from __future__ import annotations

import os
from datetime import timedelta
from typing import Any

from torch import nn
from torch.distributed import TCPStore  # type: ignore[attr-defined]
from torchft import Manager, ProcessGroupGloo  # type: ignore[import-not-found]

from benchmarks.goodput import workload
from benchmarks.recovery.step_log import StepLogWriter

TIMEOUT = timedelta(seconds=30)
"""Long enough to transfer 1 GB on a busy machine. A failed peer is detected sooner, by its closed connection."""


def main() -> None:
    """Train until the process is killed."""
    rank = int(os.environ["BENCH_RANK"])
    os.environ.update(RANK="0", WORLD_SIZE="1")  # These count within the replica group.
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    log = StepLogWriter(os.environ["BENCH_STEP_LOG"])
    head, body = workload.build_model()
    model = nn.ModuleList([head, body])
    optimizer = workload.build_optimizer([*head.parameters(), *body])

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])

    manager = Manager(
        pg=ProcessGroupGloo(timeout=TIMEOUT), load_state_dict=load,
        state_dict=lambda: {"model": model.state_dict(), "optimizer": optimizer.state_dict()},
        min_replica_size=1, replica_id=f"replica-{rank}", store_addr="127.0.0.1", store_port=store.port,
        rank=0, world_size=1, timeout=TIMEOUT, hostname="127.0.0.1", lighthouse_addr=os.environ["BENCH_LIGHTHOUSE"],
        heartbeat_interval=timedelta(milliseconds=50),
    )  # fmt: skip
    while True:
        manager.start_quorum()
        workload.compute_loss(head, body, manager.current_step() + 1, rank).backward()
        for work in [manager.allreduce(parameter.grad) for parameter in head.parameters()]:
            work.wait()
        workload.fill_gradients(body, head.bias.grad)
        participants = manager.num_participants()
        if manager.should_commit():
            optimizer.step()
            workload.log_step(log, manager.current_step(), rank, participants, body)
        optimizer.zero_grad()


if __name__ == "__main__":
    main()
