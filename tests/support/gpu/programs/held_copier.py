"""Rank 0 empties its cache in each step, while rank 1's copier stands behind a collective that needs rank 0.

The copier is held in turn before and after the collectives that plan the snapshot.
"""

import itertools
import os
import threading

import torch
import torch.distributed as dist
from torch import nn

from disttrain_runtime import protect
from disttrain_runtime.recovery.snapshots import taker
from disttrain_runtime.recovery.snapshots.deferred import DeferredState
from disttrain_runtime.recovery.snapshots.schedule import SnapshotHistory
from support.gpu.programs.common import print_start

device = torch.device(int(os.environ["LOCAL_RANK"]))
torch.accelerator.set_device_index(device.index)
dist.init_process_group("nccl")
taker.MIN_BACKGROUND_BYTES = 0
SnapshotHistory.is_blocking_cheaper = False  # The held copies would seem to save no time.
has_reduced = threading.Event()
places = itertools.cycle(["fetch", "write"])
place = ""


def hold(name, method):
    def wait_and_call(*args, **kwargs):
        if name == place and not has_reduced.is_set():
            print(f"HELD {name}\n", end="", flush=True)
            has_reduced.wait()
        return method(*args, **kwargs)

    setattr(DeferredState, name, wait_and_call)


if dist.get_rank() == 1:
    hold("fetch", DeferredState.fetch)
    hold("write", DeferredState.write)

torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(256, 256).to(device))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
print_start(0, model)
with protect(model=model, optimizer=optimizer) as session:
    for _ in range(session.step, 14):
        if dist.get_rank() == 0:
            torch.get_device_module().empty_cache()
        loss = model(torch.ones(1, 256, device=device)).square().mean()
        loss.backward()
        loss.item()
        has_reduced.set()
        optimizer.step()
        optimizer.zero_grad()
        has_reduced.clear()
        place = next(places)
        session.end_step(loss)
    has_reduced.set()
dist.destroy_process_group()
