"""A function that trains from iterators of the script's own class. With KILL, it is killed once, after step 13."""

import hashlib
import os
import signal

import torch
from torch.utils.data import DataLoader


class Batches:
    def __init__(self):
        self.rows = torch.randn(8, 4)
        self.reset()

    def reset(self):
        self.order, self.position = torch.randperm(8), 0

    def take(self):
        if self.position == 8:
            raise StopIteration
        self.position += 1
        return self.rows[self.order[self.position - 1]]

    def __iter__(self):
        return self

    def __next__(self):
        return self.take()


class LoaderBatches(Batches):
    def reset(self):
        self.batches = iter(DataLoader(self.rows, shuffle=True))

    def take(self):
        return next(self.batches)


def train(model):
    """Takes batches with `for`, with `next` and with a method."""
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    looped, advanced, called, loaded = Batches(), Batches(), Batches(), LoaderBatches()
    step = 0
    for _ in range(3):
        for item in looped:
            if step == 13 and os.environ.get("KILL") and os.environ.get("DISTTRAIN_INCARNATION") == "1":
                os.kill(os.getpid(), signal.SIGKILL)
            inputs = item + next(advanced) + called.take() + loaded.take()
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            step += 1
        for batches in (looped, advanced, called, loaded):
            batches.reset()


torch.manual_seed(0)
network = torch.nn.Linear(4, 4)
train(network)
print(f"final rank=0 world=1 step=24 digest={hashlib.sha256(network.weight.detach().numpy()).hexdigest()[:16]}")
