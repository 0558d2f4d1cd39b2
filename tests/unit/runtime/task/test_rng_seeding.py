"""Tests reseeding the global generators."""

from __future__ import annotations

import random

import numpy as np
import pytest

pytest.importorskip("torch")

import torch

from disttrain_runtime.task.rng import RngStream, reseed

pytestmark = pytest.mark.torch


def draw(*step_and_rank: int) -> tuple[float, float, float]:
    reseed(0, RngStream.MODEL, *step_and_rank)
    return float(torch.rand(())), float(np.random.rand()), random.random()


def test_same_step_and_rank_draw_same_numbers() -> None:
    first = draw(5, 1)
    for other in (draw(6, 1), draw(5, 0)):
        assert all(a != b for a, b in zip(first, other, strict=True))
    assert draw(5, 1) == first
