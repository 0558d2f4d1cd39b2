"""Measures by how much the losses of two correct runs from the same state differ, which decides the tolerances.

With "backward", each layer sums its gradient over the batch in a random order, as in most jobs on a GPU. With "both",
it also adds four parts of its output in a random order and in the output's type, like atomic additions.
"compiled" compares a compiled model with the same one in eager mode, which is the most that a compilation can change.
"""

from __future__ import annotations

import argparse
import copy
import random
from collections.abc import Callable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.report import RESULTS
from disttrain_contract.losses import Sample, StepComparison, StepOutcome
from disttrain_runtime.recovery.repeats.check import SAMPLED_STEPS
from disttrain_runtime.recovery.repeats.recorder import OutcomeRecorder
from disttrain_runtime.recovery.repeats.sample import take_sample

STEPS = 10
_DEPTHS = {"2 convolutions": 2, "10 convolutions": 10}
_ENTROPY = random.SystemRandom()
Pair = tuple[Sample, list[StepOutcome], list[StepOutcome]]
"""The weights at the start, and the steps of both runs."""


def _randomize_sums(layer: nn.Linear | nn.Conv2d, num_parts: int) -> None:
    is_linear = isinstance(layer, nn.Linear)
    operation: Callable[..., Tensor] = functional.linear if is_linear else partial(functional.conv2d, padding=1)

    def forward(inputs: Tensor) -> Tensor:
        order = torch.tensor(_ENTROPY.sample(range(len(inputs)), len(inputs)))
        chunks = inputs[order].chunk(num_parts, -1 if is_linear else 1)
        parts = list(map(operation, chunks, layer.weight.chunk(num_parts, 1)))
        _ENTROPY.shuffle(parts)
        return sum(parts[1:], parts[0])[order.argsort()]

    vars(layer)["forward"] = forward


class _Attention(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.project = nn.Sequential(nn.LayerNorm(32), nn.Linear(32, 96))
        self.mix = nn.Sequential(nn.LayerNorm(32), nn.Linear(32, 64), nn.GELU(), nn.Linear(64, 32))

    def forward(self, inputs: Tensor) -> Any:
        inputs = inputs + functional.scaled_dot_product_attention(*self.project(inputs).chunk(3, -1))  # type: ignore[arg-type]
        return inputs + self.mix(inputs)


def _build_model(name: str) -> nn.Module:
    if name in _DEPTHS:
        widths = [16] * _DEPTHS[name]
        blocks = [nn.Sequential(nn.Conv2d(n, n, 3, padding=1), nn.BatchNorm2d(n), nn.ReLU()) for n in widths]
        return nn.Sequential(nn.Unflatten(1, (16, 4, 4)), *blocks, nn.Flatten(), nn.Linear(256, 8))
    if name == "transformer":
        return nn.Sequential(nn.Unflatten(1, (8, 32)), _Attention(), _Attention(), nn.Flatten(), nn.Linear(256, 8))
    return nn.Sequential(nn.Linear(256, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 8))


def _train(name: str, model: Any, optimizer: torch.optim.Optimizer, first: int, dtype: str) -> list[StepOutcome]:
    teacher = torch.randn(256, 8, generator=torch.Generator().manual_seed(0)) / 16
    recorder = OutcomeRecorder(SAMPLED_STEPS)
    for step in range(first, first + STEPS):
        inputs = torch.randn(32, 256, generator=torch.Generator().manual_seed(step + 1))
        targets = inputs @ teacher
        with torch.autocast("cpu", enabled=dtype == "bfloat16"):
            outputs = model(inputs).float()
        is_regression = name == "regression"
        loss = (
            functional.mse_loss(outputs, targets)
            if is_regression
            else functional.cross_entropy(outputs, targets.argmax(1))
        )
        optimizer.zero_grad()
        with recorder.attach():
            torch.autograd.backward(loss)
            optimizer.step()
        recorder.end_step(step, (), model.parameters)
    return list(recorder.pop_outcomes())


def measure_pairs(name: str, dtype: str, source: str, trials: int, seed: int) -> list[Pair]:
    """Return two runs from each of several states along one training."""
    torch.manual_seed(seed)
    model = _build_model(name)
    for layer in model.modules():
        if isinstance(layer, nn.Linear | nn.Conv2d) and source != "compiled":
            _randomize_sums(layer, 4 if source == "both" else 1)
    other = torch.compile(model) if source == "compiled" else model
    weights = model.parameters()
    optimizer = torch.optim.SGD(weights, 0.05, 0.9) if name in _DEPTHS else torch.optim.AdamW(weights, 1e-3)
    pairs = []
    for trial in range(trials):
        saved = copy.deepcopy((model.state_dict(), optimizer.state_dict()))
        earlier = _train(name, model, optimizer, trial * STEPS, dtype)
        model.load_state_dict(saved[0])
        optimizer.load_state_dict(saved[1])
        start = take_sample(model.parameters()).read()
        pairs.append((start, earlier, _train(name, other, optimizer, trial * STEPS, dtype)))
    return pairs


def _compare(start: Sample, earlier: list[StepOutcome], repeated: list[StepOutcome]) -> StepComparison:
    comparison = StepComparison(earlier, start)
    for outcome in repeated:
        comparison.add(outcome)
    return comparison


def main() -> None:
    """Print and store the largest relative difference up to each step."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--trials", type=int, default=40)
    parser.add_argument("--seed", type=int, default=0)
    options = parser.parse_args()
    steps = (1, 2, 3, 4, 5, STEPS)
    lines = [["type", "difference", "model", *(f"step {step}" for step in steps), "False", "Unknown"], ["---"] * 11]
    names = ("regression", "classifier", *_DEPTHS, "transformer")
    cases = [(source, name) for source in ("backward", "both") for name in names]
    for dtype in ("float32", "bfloat16"):
        for source, name in (*cases, ("compiled", "2 convolutions"), ("compiled", "transformer")):
            pairs = measure_pairs(name, dtype, source, options.trials, options.seed)
            losses = [[[outcome.losses[0] for outcome in run] for run in pair[1:]] for pair in pairs]
            earlier, repeated = torch.tensor(losses, dtype=torch.float64).unbind(1)
            sizes = (repeated - earlier).abs() / earlier.amax(1, keepdim=True)
            results = [_compare(*pair) for pair in pairs]
            counts = [
                sum(bool(r.difference) for r in results),
                sum(bool(r.doubt and not r.difference) for r in results),
            ]
            lines.append([dtype, source, name, *(f"{sizes[:, :step].max():.0e}" for step in steps), *map(str, counts)])
            print(*lines[-1], flush=True)
    (RESULTS / "rounding.md").write_text("".join(f"| {' | '.join(line)} |\n" for line in lines))


if __name__ == "__main__":
    main()
