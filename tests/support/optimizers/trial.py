"""Trains a tiny model with and without a copy of the optimizer in the middle, and compares the weights."""

from __future__ import annotations

import io
import random
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from torch import nn

from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.tracking.optimizers import OptimizerState
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.serialization.digests import digest_state
from disttrain_runtime.serialization.packed import PackedState

EXACT, REPORTED, CANNOT_RUN, SILENT = "exact", "reported", "cannot run", "silent"
DTYPES = {"float32": torch.float32, "bfloat16": torch.bfloat16}
STEPS_BEFORE, STEPS = 7, 15
_STYLES = ("plain", "closure", "second order", "matrices", "sparse")
"""The ways to drive an optimizer. The first one that works is used."""
Factory = Callable[[nn.Module], Any]


@dataclass(frozen=True)
class Outcome:
    """The verdict of a trial, and whether the optimizer was left to the framework's checkpoint."""

    verdict: str
    detail: str = ""
    is_plain: bool = False


class Model(nn.Module):
    """A model with one matrix that is large enough for the optimizers that quantize their state."""

    def __init__(self, style: str = "plain") -> None:
        super().__init__()
        self.embed = nn.Embedding(8, 16, sparse=style == "sparse")
        self.mlp = nn.Identity() if style == "sparse" else nn.Linear(16, 256, bias=style != "matrices")

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return (self.mlp(self.embed(tokens)).float().tanh() - 0.5).square().mean()


class Run:
    """A model and its optimizer, as a new process would create them."""

    def __init__(self, factory: Factory, dtype: torch.dtype = torch.float32, style: str = "plain") -> None:
        random.seed(0)
        np.random.seed(0)
        torch.manual_seed(0)
        self._style = style
        self.model = Model(style).to(dtype)
        self.optimizer = factory(self.model)
        with suppress(AttributeError):  # Only schedule-free optimizers have modes.
            self.optimizer.train()

    def track(self) -> OptimizerState:
        """Return the state of the optimizer."""
        roots = StateRoots(models={"model": self.model}, get_optimizers=lambda: [self.optimizer])
        return OptimizerState(roots, torch.device("cpu"))

    def train(self, first: int, last: int) -> dict[str, str]:
        """Take some steps, and return the digests of the weights."""
        for step in range(first, last):
            self._step(torch.randint(8, (6,), generator=torch.Generator().manual_seed(step)))
        return digest_state(self.model.state_dict())

    def _step(self, tokens: torch.Tensor) -> None:
        def compute_gradients() -> torch.Tensor:
            self.model.zero_grad()
            with torch.enable_grad():
                loss = self.model(tokens)
                loss.backward(create_graph=self._style == "second order")
            return loss

        if hasattr(self.optimizer, "fused_backward"):
            self.optimizer.fused_backward(self.model(tokens), 1e-2)
            return
        compute_gradients()
        self.optimizer.step(*[compute_gradients] * (self._style == "closure"))


def send_through_buffer(state: dict[str, Any]) -> dict[str, Any]:
    """Return a state as a new process reads it from memory."""
    file = StateFile()
    file.write(PackedState(state))
    return file.read()


def run_trial(factory: Factory, dtype: torch.dtype) -> Outcome:
    """Return whether a copy of an optimizer continues as the original does."""
    errors = []
    for style in _STYLES:
        try:
            run = Run(factory, dtype, style)
            initial, expected = run.train(0, 0), run.train(0, STEPS)
        except Exception as error:
            errors.append(f"{type(error).__name__}: {error}".strip().splitlines()[0][:120])
            continue
        if expected == initial or not all(parameter.isfinite().all() for parameter in run.model.parameters()):
            errors.append("the weights do not change" if expected == initial else "the weights are not finite")
            continue
        outcome = _compare(lambda style=style: Run(factory, dtype, style), expected)
        if outcome.verdict == SILENT and Run(factory, dtype, style).train(0, STEPS) != expected:
            return Outcome(CANNOT_RUN, "two undisturbed runs differ")
        return outcome
    return Outcome(CANNOT_RUN, errors[0])


def _compare(create: Callable[[], Run], expected: dict[str, str]) -> Outcome:
    first = create()
    state = first.track()
    for step in range(STEPS_BEFORE):
        first.train(step, step + 1)
        problems = state.find_problems()
    checksums, is_plain = state.compute_checksums(), state.is_plain
    saved = send_through_buffer(state.state_dict())
    generators = random.getstate(), np.random.get_state(), torch.get_rng_state()

    def resume(load: Callable[[Run, OptimizerState], None]) -> tuple[bool, bool]:
        """Return whether the checksums and the final weights are the expected ones."""
        second = create()
        second_state = second.track()
        second.model.load_state_dict(first.model.state_dict())
        load(second, second_state)
        is_confirmed = second_state.compute_checksums() == checksums
        random.setstate(generators[0])
        np.random.set_state(generators[1])
        torch.set_rng_state(generators[2])
        return is_confirmed, second.train(STEPS_BEFORE, STEPS) == expected

    def load_as_framework(run: Run, _: OptimizerState) -> None:
        file = io.BytesIO()
        torch.save(first.optimizer.state_dict(), file)
        run.optimizer.load_state_dict(torch.load(io.BytesIO(file.getvalue()), weights_only=True))

    try:
        is_confirmed, is_equal = resume(lambda _, second_state: second_state.load_state_dict(saved))
        if is_plain and resume(load_as_framework) != (True, True):
            return Outcome(SILENT, "it counts as plain, but its own state dict is not exact", is_plain)
    except Exception as error:
        return Outcome(REPORTED if problems else SILENT, "; ".join([*problems, repr(error)]), is_plain)
    if problems or not is_confirmed:
        return Outcome(REPORTED, "; ".join(problems) or "the checksums differ", is_plain)
    return Outcome(EXACT if is_equal else SILENT, "", is_plain)
