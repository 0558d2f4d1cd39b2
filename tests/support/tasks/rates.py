"""A task that prints the learning rate of each step, and fails after step 6 of its first incarnation."""

from __future__ import annotations

import os
from dataclasses import replace
from functools import partial

import torch

from disttrain_contract.env import INCARNATION
from disttrain_runtime.task import Task, TaskEvent
from support.tasks import basic


def _report(event: TaskEvent) -> None:
    print(f"step={event.step} rate={event.metrics['lr']}", flush=True)
    if event.step == 6 and os.environ[INCARNATION] == "1":
        raise KeyError("a typo")


def build(rate: float = 0.01) -> Task:
    return replace(
        basic.build(steps=8, norm=False), optimizer=partial(torch.optim.AdamW, lr=rate), schedule=None, on_step=_report
    )
