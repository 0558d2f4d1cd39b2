"""Tasks whose models support pipeline, tensor and sequence parallelism."""

from __future__ import annotations

import math
import os
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from typing_extensions import override

from disttrain_runtime.checkpoint.sharing import FileWriter
from disttrain_runtime.task import Loss, Task
from support.tasks.basic import Points, StepHook, wait_at_gate


class Block(nn.Module):
    """The MLP half of a transformer layer."""

    def __init__(self, width: int, dropout: float) -> None:
        super().__init__()
        self.norm = nn.LayerNorm(width)
        self.up, self.down = nn.Linear(width, 2 * width), nn.Linear(2 * width, width)
        self.dropout = nn.Dropout(dropout)

    @override
    def forward(self, x: Tensor) -> Tensor:
        return x + self.dropout(self.down(torch.tanh(self.up(self.norm(x)))))


class Attention(nn.Module):
    """The attention half of a transformer layer. It infers the number of heads from its local width."""

    def __init__(self, width: int, head: int = 4) -> None:
        super().__init__()
        self.norm, self.head = nn.LayerNorm(width), head
        self.query, self.value = nn.Linear(width, width), nn.Linear(width, width)
        # A key bias has a gradient of 0, and Adam would turn its rounding error into full steps.
        self.key = nn.Linear(width, width, bias=False)
        self.out = nn.Linear(width, width)

    @override
    def forward(self, x: Tensor) -> Tensor:
        normalized = self.norm(x)
        projections = (layer(normalized) for layer in (self.query, self.key, self.value))
        heads = [projection.unflatten(-1, (-1, self.head)).transpose(1, 2) for projection in projections]
        attended = nn.functional.scaled_dot_product_attention(*heads, is_causal=True)
        return x + self.out(attended.transpose(1, 2).flatten(-2))


class SequenceEmbedding(nn.Module):
    """Embeds a point of 12 features as a sequence."""

    def __init__(self, length: int, width: int) -> None:
        super().__init__()
        self.length, self.layer = length, nn.Linear(12 // length, width)

    @override
    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x.unflatten(-1, (self.length, -1)))


class SequenceHead(nn.Module):
    """Maps a sequence to two logits."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.layer = nn.Linear(width, 2)

    @override
    def forward(self, x: Tensor) -> Tensor:
        return self.layer(x.mean(1))


PLAN = {
    "*.up": "column", "*.down": "row",
    "*.query": "column", "*.key": "column", "*.value": "column", "*.out": "row",
}  # fmt: skip


def build_sequences(length: int = 6, **arguments: Any) -> Task:
    """Build a small transformer that reads each point as a sequence."""
    task = build(**arguments)
    width = 16
    halves = [half for _ in range(2) for half in (Attention(width), Block(width, 0.0))]
    return replace(
        task, model=nn.Sequential(SequenceEmbedding(length, width), *halves, SequenceHead(width)), tensor_plan=PLAN
    )


class Tokenizer(nn.Module):
    """Quantizes a point to a sequence of token IDs."""

    @override
    def forward(self, x: Tensor) -> Tensor:
        return (4 * x.abs()).long().clamp(max=15)


class Mean(nn.Module):
    """Averages over the sequence."""

    @override
    def forward(self, x: Tensor) -> Tensor:
        return x.mean(1)


def build_words(by: str = "row", **arguments: Any) -> Task:
    """Build a bag-of-words model whose embedding is sharded by vocabulary (row) or by features (column)."""
    layers = [Tokenizer(), nn.Embedding(16, 8, padding_idx=0), Mean(), nn.Linear(8, 8), nn.Tanh(), nn.Linear(8, 2)]
    plan = {"1": "row"} if by == "row" else {"1": "column", "3": "row"}
    return replace(build(**arguments), model=nn.Sequential(*layers), tensor_plan=plan)


def build_views(**arguments: Any) -> Task:
    """Build a task in which every layer and the loss return a view of another tensor."""
    layers = [nn.Sequential(nn.Flatten(), nn.Linear(12, 12), nn.Tanh(), nn.Unflatten(1, (3, 4))) for _ in range(3)]
    head = nn.Sequential(nn.Flatten(), nn.Linear(12, 2))

    def loss(outputs: Tensor, targets: Tensor) -> Tensor:
        return nn.functional.cross_entropy(outputs, targets).view(())

    return replace(build(**arguments), model=nn.Sequential(*layers, head), loss=loss)


class FailingLayer(nn.Module):
    """Raises an error in training, but not in the warm-up, which has a process group of one rank."""

    @override
    def forward(self, x: Tensor) -> Tensor:
        if torch.distributed.get_world_size() > 1:
            raise ValueError("the layer failed")
        return x


def _nan_for_short_batch(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return NaN for any microbatch that does not have 4 samples."""
    loss = nn.functional.cross_entropy(outputs, targets)
    return loss if len(targets) == 4 else loss * math.nan


def build(
    steps: int = 12,
    until: int | None = None,
    batch_size: int = 16,
    samples: int = 53,
    dropout: float = 0.0,
    blocks: int = 4,
    width: int = 16,
    planned: bool = False,
    failing_layer: bool = False,
    nan_loss: bool = False,
    sgd: float = 0.0,
    foreach: bool | None = None,
    gate_dir: Path | None = None,
    rank: int = 1,
    trigger_steps: list[int] = [],  # noqa: B006 - read only
) -> Task:
    """Build a chain of residual blocks.

    By default there are three epochs, whose last batch has 5 samples and does not divide into equal microbatches.

    Args:
        until: Stop after this step, without shortening the learning rate schedule.
        planned: Whether the task has a `tensor_plan`.
        sgd: If positive, use SGD with this learning rate. AdamW amplifies the rounding errors of tiny gradients.
        foreach: Update all parameters as one list, as on a GPU.
    """
    loss: Loss = nn.functional.cross_entropy
    if nan_loss:
        loss = _nan_for_short_batch
    if gate_dir is not None:
        loss = StepHook(loss, rank, trigger_steps, partial(wait_at_gate, gate_dir))
    layers = [nn.Linear(12, width), *(Block(width, dropout) for _ in range(blocks)), nn.Linear(width, 2)]
    if failing_layer:
        layers.append(FailingLayer())
    return Task(
        model=nn.Sequential(*layers),
        train_data=Points(samples, 0.0),
        eval_data=Points(41, 0.0),
        loss=loss,
        metrics={"accuracy": lambda outputs, targets: outputs.argmax(1) == targets},
        optimizer=partial(torch.optim.SGD, lr=sgd) if sgd else partial(torch.optim.AdamW, lr=0.01, foreach=foreach),
        schedule=partial(torch.optim.lr_scheduler.CosineAnnealingLR, T_max=steps),
        batch_size=batch_size,
        steps=until or steps,
        tensor_plan={"*.up": "column", "*.down": "row"} if planned else {},
    )


def build_with_slow_write(write_gate: Path, **arguments: Any) -> Task:
    """Build the task, and make rank 1 wait at the gate 5 in `write_gate` before each file that it writes of step 5."""
    write = FileWriter.write

    def wait_and_write(writer: FileWriter, directory: Path, *args: Any) -> Any:
        if os.environ["RANK"] == "1" and "00000005-" in directory.name:
            wait_at_gate(write_gate, 5)
        return write(writer, directory, *args)

    FileWriter.write = wait_and_write  # type: ignore[method-assign,assignment]
    return build(**arguments)
