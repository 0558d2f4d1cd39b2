"""A function that trains from an iterator of the script's own class. Rank 0 is killed once, after step 13."""

import argparse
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


def train(model, batches, use):
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    step = 0
    for _ in range(3):
        for item in batches if use == "for" else range(8):
            if step == 13 and os.environ.get("DISTTRAIN_INCARNATION") == "1":
                os.kill(os.getpid(), signal.SIGKILL)
            inputs = item if use == "for" else next(batches) if use == "next" else batches.take()
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            step += 1
        batches.reset()


parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("source", choices=("tensor", "loader"))
parser.add_argument("use", choices=("method", "next", "for"))
options = parser.parse_args()
torch.manual_seed(0)
network = torch.nn.Linear(4, 4)
train(network, Batches() if options.source == "tensor" else LoaderBatches(), options.use)
print(f"final rank=0 world=1 step=24 digest={hashlib.sha256(network.weight.detach().numpy()).hexdigest()[:16]}")
