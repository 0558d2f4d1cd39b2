"""The model and the data of `main.py`."""

import torch
from torch.utils.data import DataLoader


def repeat(size):
    loader = DataLoader(torch.randn(size, 4), shuffle=True)
    while True:
        yield from loader


class TwoSources:
    def __init__(self):
        self.first, self.second, self.uses_first = repeat(5), repeat(6), False

    def take(self):
        self.uses_first = not self.uses_first
        return next(self.first) if self.uses_first else next(self.second)


class Learner:
    def __init__(self):
        self.model = torch.nn.Linear(4, 4)
        self.optimizer = torch.optim.Adam(self.model.parameters())

    def learn_from(self, data):
        self.optimizer.zero_grad()
        self.model(data.take()).square().mean().backward()
        self.optimizer.step()
