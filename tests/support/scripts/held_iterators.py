"""Loops that get their batches through generators, prefetching objects and threads.

    python held_iterators.py --output-dir DIR KIND...

Each kind trains for one epoch of 20 steps. FAULTS lists the steps before which the last rank is killed once.
"""

import argparse
import hashlib
import multiprocessing
import os
import queue
import random
import signal
import threading
import time
from collections import defaultdict
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

multiprocessing.set_start_method("fork", force=True)  # The script has no `__main__` guard.

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
parser.add_argument("kinds", nargs="+")
options = parser.parse_args()
STEPS = 20


class Noisy(Dataset):
    def __init__(self, size, seconds):
        self.size, self.seconds = size, seconds

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        time.sleep(self.seconds)
        print(f"start {os.environ.get('DISTTRAIN_INCARNATION')} loads a batch\n", end="", flush=True)
        return (torch.arange(4) + index).sin() + 0.1 * torch.randn(4)


def build_loader(batches=STEPS, seconds=0, **settings):
    data = Noisy(batches * dist.get_world_size(), seconds)
    return DataLoader(data, sampler=DistributedSampler(data), **settings)


def train_step(batch):
    global step
    step += 1
    marker = options.output_dir / f"fault-{step}"
    is_last = dist.get_rank() == dist.get_world_size() - 1
    if is_last and str(step) in os.environ.get("FAULTS", "").split() and not marker.exists():
        options.output_dir.mkdir(exist_ok=True)
        marker.touch()
        os.kill(os.getpid(), signal.SIGKILL)
    optimizer.zero_grad()
    loss = (model(batch) - batch.cos()).square().mean()
    loss.backward()
    optimizer.step()
    return loss.item()


class MetricLogger:
    def __init__(self):
        self.meters = defaultdict(list)
        self.seen = 0

    def log_every(self, batches, losses):
        for batch in batches:
            yield batch
            self.seen += 1
            mean = sum(losses) / len(self.meters["loss"])
            if self.seen == STEPS:
                break
        results.append(mean)


def run_progress(batches=None):
    logger, losses = MetricLogger(), []
    for index, batch in enumerate(logger.log_every(batches or loader, losses)):
        losses.append(train_step(batch + index))
        logger.meters["loss"].append(losses[-1])


def run_progress_over_list():
    run_progress(list(torch.randn(STEPS, 4)))


class OneAhead:
    def __init__(self, batches):
        self.stream = torch.Stream("cpu")
        self.reset(batches)

    def reset(self, batches):
        self.batches = iter(batches)
        self.ready = next(self.batches)

    def take(self):
        batch, self.ready = self.ready, next(self.batches, None)
        return batch


class InThread:
    def __init__(self, batches):
        self.queue = queue.Queue(2)
        self.thread = threading.Thread(target=self.fill, args=[batches], daemon=True)
        self.thread.start()

    def fill(self, batches):
        for batch in batches:
            self.queue.put(batch)
        self.queue.put(None)

    def take(self):
        return self.queue.get()


def consume(source):
    batch = source.take()
    while batch is not None:
        train_step(batch)
        batch = source.take()


def run_ahead():
    consume(OneAhead(loader))


def run_reused():
    reused.reset(loader)
    consume(reused)


def run_thread():
    consume(InThread(loader))


def run_thread_with_workers():
    consume(InThread(build_loader(num_workers=2)))


def repeat(batches, epochs):
    for epoch in range(epochs):
        batches.sampler.set_epoch(epoch)
        yield from batches


def run_thread_over_epochs():
    consume(InThread(repeat(build_loader(5), 4)))


def run_thread_in_generator():
    def prefetch():
        source = InThread(iter(loader))
        while (batch := source.take()) is not None:
            yield batch

    for batch in prefetch():
        train_step(batch)


def cycle(batches):
    iterator = iter(batches)
    while True:
        try:
            yield next(iterator)
        except StopIteration:
            iterator = iter(batches)


def run_cycle():
    batches = cycle(DataLoader(Noisy(6, 0), shuffle=True))
    for _ in range(STEPS):
        train_step(next(batches))


def run_two_holders():
    sources = [OneAhead(cycle(build_loader(size))) for size in (6, 9)]
    for _ in range(STEPS):
        train_step(sources[0].take() - sources[1].take())


def drop_some(batches, state):
    for batch in batches:
        if state["generator"].random() < 0.7:
            yield batch


def run_filter():
    state = {"generator": random.Random(0), "steps": 0}
    batches = drop_some(build_loader(60), state)
    while state["steps"] < STEPS:
        train_step(next(batches))
        state["steps"] += 1


def run_lazy():
    batches = None
    for _ in range(STEPS):
        if batches is None:
            batches = iter(loader)
        train_step(next(batches))


def run_slow():
    for _, batch in enumerate(build_loader(seconds=0.9, num_workers=1)):
        train_step(batch)


KINDS = {name.removeprefix("run_"): value for name, value in globals().items() if name.startswith("run_")}


def train_epoch(kind):
    KINDS[kind]()


dist.init_process_group("gloo")
torch.manual_seed(0)
model = nn.parallel.DistributedDataParallel(nn.Linear(4, 4))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
loader, results, step = build_loader(), [], 0
reused = OneAhead(loader) if "reused" in options.kinds else None
for epoch, kind in enumerate(options.kinds):
    loader.sampler.set_epoch(epoch)
    train_epoch(kind)
digest = hashlib.sha256(str([results, *(each.tolist() for each in model.parameters())]).encode()).hexdigest()
print(f"final rank={dist.get_rank()} world={dist.get_world_size()} step={step} digest={digest}\n", end="", flush=True)
dist.barrier()
dist.destroy_process_group()
