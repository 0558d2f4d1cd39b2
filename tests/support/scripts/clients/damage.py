"""Damages the training of rank 1 without an error. Importing this module does that.

DAMAGE lists FAULT:STEP:INCARNATION. `nan` makes the gradients NaN before their reduction, `flip` changes one weight
after the update, and `moment` makes one element of Adam's state infinite.
"""

import os

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from disttrain_runtime.rank.heartbeat import STEP_LISTENERS


def strikes(fault, step):
    entry = f"{fault}:{step}:{os.environ['DISTTRAIN_INCARNATION']}"
    return os.environ["RANK"] == "1" and entry in os.environ["DAMAGE"].split()


def before_update(optimizer, *_):
    weight = optimizer.param_groups[0]["params"][0]

    def after_step(step, _):
        if strikes("nan", step + 1):
            weight.register_hook(lambda gradient: gradient * torch.nan)
        if strikes("flip", step):
            weight.data[0, 0] *= 256
        if strikes("moment", step):
            optimizer.state[weight]["exp_avg_sq"][0, 0] = torch.inf

    STEP_LISTENERS[:] = [after_step]


register_optimizer_step_pre_hook(before_update)
