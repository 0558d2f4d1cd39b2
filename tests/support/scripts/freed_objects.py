"""Trains with several kinds of loop and the garbage collector off, and prints what each has left alive."""

import gc
import multiprocessing
import weakref

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, TensorDataset

multiprocessing.set_start_method("fork", force=True)  # The script has no `__main__` guard.

alive = weakref.WeakValueDictionary()


def repeat(loader):
    while True:
        yield from loader


def train(kind):
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 1))
    optimizer = torch.optim.AdamW(model.parameters())
    data = TensorDataset(torch.randn(16, 4))
    loader = DataLoader(data, 2, num_workers=1, persistent_workers=True)
    alive.update(weight=model.module.weight, optimizer=optimizer, data=data)
    batches = repeat(loader) if kind == "generator" else iter(loader)
    for step in range(4):
        (inputs,) = next(batches)
        optimizer.zero_grad()
        model(inputs).sum().backward()
        optimizer.step()
        alive.update(inputs=inputs, moment=optimizer.state[model.module.weight]["exp_avg"])
        if kind == "return" and step == 2:
            return


dist.init_process_group("gloo")
torch.optim.AdamW([torch.zeros(1)])  # The imports of the first optimizer keep the frames of its callers alive.
gc.disable()
for kind in ("iterator", "generator", "return"):
    train(kind)
    print(f"{kind} has left {sorted(alive)} and {len(multiprocessing.active_children())} workers", flush=True)
dist.destroy_process_group()
