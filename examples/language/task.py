"""Train a small transformer to predict the next character of Alice in Wonderland.

This example shows how to prepare a model for model parallelism. The model is an `nn.Sequential`, so the runtime can
split it into pipeline stages, and `TENSOR_PLAN` describes how to shard its layers. The job selects the strategy.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import Dataset

from disttrain_runtime.task import Task

TEXT_FILE = Path(__file__).resolve().parents[1] / "text" / "alice.txt"
CONTEXT_LENGTH = 64
WARMUP_STEPS = 20  # The first gradients of a transformer are large, so the learning rate starts low.


class Passages(Dataset[tuple[Tensor, Tensor]]):
    """Sequences of `CONTEXT_LENGTH` characters. The target is the same sequence shifted by one character.

    With `random_offset`, each sequence starts up to `CONTEXT_LENGTH - 1` characters late, so that every epoch splits
    the text at different positions.
    """

    def __init__(self, text: Tensor, *, random_offset: bool) -> None:
        self.text, self.random_offset = text, random_offset

    def __len__(self) -> int:
        count = (len(self.text) - 1) // CONTEXT_LENGTH
        return count - 1 if self.random_offset else count  # The last sequence needs room for its offset.

    def __getitem__(self, index: int) -> tuple[Tensor, Tensor]:
        offset = int(torch.randint(CONTEXT_LENGTH, ())) if self.random_offset else 0
        start = index * CONTEXT_LENGTH + offset
        tokens = self.text[start : start + CONTEXT_LENGTH + 1].long()
        return tokens[:-1], tokens[1:]


def load_data() -> tuple[str, Passages, Passages]:
    """Return the alphabet, the training set and the evaluation set, which is the last tenth of the book."""
    content = TEXT_FILE.read_text(encoding="ascii")
    alphabet = "".join(sorted(set(content)))
    text = torch.tensor([alphabet.index(character) for character in content], dtype=torch.uint8)
    split = len(text) - len(text) // 10
    return alphabet, Passages(text[:split], random_offset=True), Passages(text[split:], random_offset=False)


class Embedding(nn.Module):
    """Token and position embedding: (batch, length) to (batch, length, width)."""

    def __init__(self, vocab_size: int, width: int) -> None:
        super().__init__()
        self.token = nn.Embedding(vocab_size, width)
        self.position = nn.Embedding(CONTEXT_LENGTH, width)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.token(tokens) + self.position.weight[: tokens.shape[1]]


class Block(nn.Module):
    """A pre-norm transformer block with causal self-attention. Input and output are (batch, length, width)."""

    def __init__(self, width: int, heads: int, dropout: float) -> None:
        super().__init__()
        self.head_dim, self.dropout = width // heads, dropout
        self.attention_norm, self.mlp_norm = nn.LayerNorm(width), nn.LayerNorm(width)
        self.query, self.key, self.value = (nn.Linear(width, width) for _ in range(3))
        self.output = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width), nn.Dropout(dropout)
        )

    def forward(self, hidden: Tensor) -> Tensor:
        hidden = hidden + self.attention(self.attention_norm(hidden))
        return hidden + self.mlp(self.mlp_norm(hidden))

    def attention(self, hidden: Tensor) -> Tensor:
        # The number of heads is inferred (-1) because each rank has only some of them under tensor parallelism.
        layers = (self.query, self.key, self.value)
        query, key, value = (layer(hidden).unflatten(-1, (-1, self.head_dim)).transpose(1, 2) for layer in layers)
        dropout = self.dropout if self.training else 0.0
        attended = functional.scaled_dot_product_attention(query, key, value, dropout_p=dropout, is_causal=True)
        return self.output(attended.transpose(1, 2).flatten(-2))


# How to shard each block when the job sets `strategy.parallelism.tensor`, with or without `sequence`.
TENSOR_PLAN = {
    "*.query": "column",
    "*.key": "column",
    "*.value": "column",
    "*.output": "row",
    "*.mlp.0": "column",
    "*.mlp.2": "row",
}


def build_model(vocab_size: int, width: int, heads: int, layers: int, dropout: float) -> nn.Sequential:
    """Build the transformer. Every layer maps one tensor to one tensor, so a pipeline stage can end after any."""
    blocks = [Block(width, heads, dropout) for _ in range(layers)]
    return nn.Sequential(Embedding(vocab_size, width), *blocks, nn.LayerNorm(width), nn.Linear(width, vocab_size))


def mean_loss(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return the cross-entropy per character in nats, given logits of shape (batch, length, vocab_size)."""
    return functional.cross_entropy(outputs.flatten(0, 1), targets.flatten())


def is_correct(outputs: Tensor, targets: Tensor) -> Tensor:
    """Return whether each next character was predicted. The runtime averages this over all workers."""
    return outputs.argmax(dim=2) == targets


def lr_factor(step: int, steps: int) -> float:
    """Return the learning rate multiplier: a linear warm-up, then a linear decay to 0.1."""
    return min((step + 1) / WARMUP_STEPS, 1.0 - 0.9 * step / steps)


def build(
    steps: int = 600,
    batch_size: int = 32,
    lr: float = 0.003,
    width: int = 96,
    heads: int = 4,
    layers: int = 4,
    dropout: float = 0.1,
) -> Task:
    """Build the task. Each parameter can be set in the job's `spec.args`, for example `--steps 200`.

    Args:
        steps: Number of optimizer steps. About 64 steps of the default batch size make one epoch.
        batch_size: Global batch size in sequences, summed over all workers.
        lr: Peak learning rate.
        width: Embedding dimension.
        heads: Number of attention heads. It must divide `width`.
        layers: Number of transformer blocks.
        dropout: Dropout probability.
    """
    alphabet, train_data, eval_data = load_data()
    return Task(
        model=build_model(len(alphabet), width, heads, layers, dropout),
        train_data=train_data,
        eval_data=eval_data,
        loss=mean_loss,
        metrics={"accuracy": is_correct},
        optimizer=partial(torch.optim.AdamW, lr=lr, weight_decay=0.05),
        schedule=partial(torch.optim.lr_scheduler.LambdaLR, lr_lambda=partial(lr_factor, steps=steps)),
        batch_size=batch_size,
        steps=steps,
        tensor_plan=TENSOR_PLAN,
    )
