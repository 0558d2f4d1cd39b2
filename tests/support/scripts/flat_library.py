"""A layer that keeps state as Megatron does: in views that its first step creates, and in a global tracker."""

import sys

import torch
from torch import nn

STATES = {"noise": torch.Generator().manual_seed(1).get_state()}


class NoisyShift(nn.Module):
    def __init__(self):
        super().__init__()
        self.shift = nn.Parameter(torch.ones(3))
        self.flat = torch.zeros(6)
        self.views = None

    def forward(self, inputs):
        if self.views is None:
            self.total = torch.zeros(3)
            self.views = self.flat[::2], self.total[1:], self.shift.detach()[1:]
        # The tracker follows the global variables that a script's methods name, but not those of a library.
        states = sys.modules[__name__].STATES
        generator = torch.Generator().set_state(states["noise"])
        for view in self.views[:2]:
            view += torch.randn(view.shape, generator=generator) / 10
        states["noise"] = generator.get_state()
        return inputs + self.shift + self.flat[:3] + self.total - self.views[2].mean()
