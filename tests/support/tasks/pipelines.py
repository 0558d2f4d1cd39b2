"""Models with their own `forward` that a pipeline must either split correctly or refuse. They need only torch."""

from __future__ import annotations

from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional
from typing_extensions import override

from disttrain_runtime.task import Task

WIDTH, WORDS = 8, 12


def make_blocks(count: int = 4) -> nn.ModuleList:
    return nn.ModuleList(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh()) for _ in range(count))


class Prediction(NamedTuple):
    logits: Tensor
    loss: Tensor


class Decoder(nn.Module):
    """Uses parameters outside their layers, adds up its blocks' outputs in place, and computes its own loss."""

    def __init__(self) -> None:
        super().__init__()
        self.positions = nn.Parameter(torch.randn(4, WIDTH))
        self.embedding, self.blocks = nn.Embedding(WORDS, WIDTH), make_blocks()
        self.unused = nn.Linear(2, 2)

    @override
    def forward(self, tokens: Tensor, targets: Tensor) -> Prediction:
        hidden = self.embedding(tokens.to(self.embedding.weight.device)) + self.positions
        for block in self.blocks:
            hidden = hidden.clone().add_(block(hidden))
        logits = functional.linear(hidden, self.embedding.weight)
        return Prediction(logits, functional.cross_entropy(logits.flatten(0, 1), targets.flatten()))


class SkipNetwork(nn.Module):
    """Has in-place activations between its layers, and a connection from the first layer to the last."""

    def __init__(self) -> None:
        super().__init__()
        self.stem, self.activation = nn.Linear(WIDTH, WIDTH), nn.ReLU(inplace=True)
        self.stages = nn.Sequential(*(nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)) for _ in "ab"))
        self.head = nn.Linear(2 * WIDTH, WORDS)

    @override
    def forward(self, x: Tensor) -> Tensor:
        early = self.activation(self.stem(x.mul_(2)).sub_(0.1))
        return self.head(torch.cat([early, self.activation(self.stages(early))], dim=1))


class Recorder(nn.Linear):
    @override
    def forward(self, input: Tensor) -> Tensor:
        self.last = super().forward(input)
        return self.last.tanh()


class SideChannel(nn.Module):
    """Passes a value from its first block to its output through an attribute."""

    def __init__(self) -> None:
        super().__init__()
        self.blocks: Any = nn.ModuleList(Recorder(WIDTH, WIDTH) for _ in range(2))
        self.blocks[0].last = torch.zeros(())

    @override
    def forward(self, x: Tensor) -> Tensor:
        return self.blocks[1](self.blocks[0](x)) + self.blocks[0].last


class Centered(nn.Module):
    """Keeps a running mean of its first block's outputs outside any layer."""

    mean: Tensor

    def __init__(self) -> None:
        super().__init__()
        self.blocks = make_blocks(2)
        self.register_buffer("mean", torch.zeros(WIDTH))

    @override
    def forward(self, x: Tensor) -> Tensor:
        hidden = self.blocks[0](x)
        self.mean.lerp_(hidden.detach().mean(0), 0.1)
        return self.blocks[1](hidden - self.mean)


class Dropping(nn.Module):
    """Skips each block with some probability in training, and has dropout between the blocks."""

    def __init__(self, probability: float) -> None:
        super().__init__()
        self.blocks, self.probability = make_blocks(), probability

    @override
    def forward(self, x: Tensor) -> Tensor:
        for block in self.blocks:
            if not (self.training and torch.rand([]) < self.probability):
                x = x + functional.dropout(block(functional.dropout(x, 0.2, self.training)), 0.2, self.training)
        return x


def make_tied_chain() -> nn.Module:
    """Make a chain whose stages can begin with an in-place activation, and whose first and last layer are tied."""
    first, last = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
    last.weight = first.weight
    return nn.Sequential(first, nn.ReLU(inplace=True), nn.Linear(WIDTH, WIDTH), nn.ReLU(inplace=True), last)


MODELS = {
    "decoder": Decoder,
    "skip": SkipNetwork,
    "tied chain": make_tied_chain,
    "side channel": SideChannel,
    "centered": Centered,
    "dropout": partial(Dropping, 0.0),
    "layer drop": partial(Dropping, 0.1),
}


def build(name: str) -> Task:
    """Build the task of a model. Neither its batches of 7 samples nor the last one of 2 divide evenly."""
    torch.manual_seed(3)
    fields: dict[str, Any] = {
        "train_data": [(torch.randn(WIDTH), index % WIDTH) for index in range(16)],
        "loss": functional.cross_entropy,
    }
    if name == "decoder":
        fields = {"train_data": [{key: torch.randint(WORDS, (4,)) for key in ("tokens", "targets")} for _ in range(16)]}
    optimizer = partial(torch.optim.SGD, lr=0.05, momentum=0.9, weight_decay=0.01)
    return Task(model=MODELS[name](), optimizer=optimizer, batch_size=7, steps=4, **fields)
