"""The layers, losses and optimizers from which tasks are generated. Activations have the shape (samples, 4, 8)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer
from typing_extensions import override

LENGTH, WIDTH, CLASSES = 4, 8, 4
_EPSILON = 1e-4
"""With the default, Adam would turn the rounding error of a gradient that is zero into full steps."""


class Pair(nn.Module):
    """A residual pair of linear layers with any function between them, and any function before them."""

    def __init__(
        self,
        between: Callable[[Tensor], Tensor] = torch.tanh,
        before: Callable[[Tensor], Tensor] = torch.positive,
        repeats: int = 1,
    ) -> None:
        super().__init__()
        self.norm, self.before, self.between, self.repeats = nn.LayerNorm(WIDTH), before, between, repeats
        self.fc1, self.fc2 = nn.Linear(WIDTH, 2 * WIDTH), nn.Linear(2 * WIDTH, WIDTH)

    @override
    def forward(self, x: Tensor) -> Tensor:
        for _ in range(self.repeats):
            x = x + self.fc2(self.between(self.fc1(self.before(self.norm(x)))))
        return x


class Attention(nn.Module):
    """Causal self-attention with two heads."""

    def __init__(self) -> None:
        super().__init__()
        self.norm, self.head_dim = nn.LayerNorm(WIDTH), WIDTH // 2
        self.q_proj, self.k_proj, self.v_proj, self.o_proj = (nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(4))

    @override
    def forward(self, x: Tensor) -> Tensor:
        projections = (layer(self.norm(x)) for layer in (self.q_proj, self.k_proj, self.v_proj))
        query, key, value = (each.unflatten(-1, (-1, self.head_dim)).transpose(1, 2) for each in projections)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        return x + self.o_proj(attended.transpose(1, 2).flatten(-2))  # type: ignore[no-any-return]


class Experts(nn.Module):
    """Sends each position to one of two experts. A third expert is never used."""

    def __init__(self) -> None:
        super().__init__()
        self.router = nn.Linear(WIDTH, 2)
        self.experts = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(3))

    @override
    def forward(self, x: Tensor) -> Tensor:
        weight, choice = self.router(x).softmax(-1).max(-1, keepdim=True)
        return x + weight * torch.where(choice == 0, self.experts[0](x), self.experts[1](x))  # type: ignore[no-any-return]


class TrainedActivation(nn.Module):
    """An activation with a parameter, to whose gradient every feature contributes."""

    def __init__(self) -> None:
        super().__init__()
        self.slope = nn.Parameter(torch.ones(1))

    @override
    def forward(self, x: Tensor) -> Tensor:
        return torch.tanh(self.slope * x)


class CenteredInTraining(nn.Module):
    """Mixes the features only in training mode."""

    @override
    def forward(self, x: Tensor) -> Tensor:
        return torch.tanh(x - x.mean(-1, keepdim=True) if self.training else x)


class BatchNorm(nn.BatchNorm1d):
    """Normalizes the features over the samples and the positions."""

    @override
    def forward(self, input: Tensor) -> Tensor:
        return super().forward(input.transpose(1, 2)).transpose(1, 2)


class Head(nn.Module):
    """Maps a sequence to logits."""

    def __init__(self) -> None:
        super().__init__()
        self.out = nn.Linear(WIDTH, CLASSES)

    @override
    def forward(self, x: Tensor) -> Tensor:
        return self.out(x.mean(1))  # type: ignore[no-any-return]


class OwnForward(nn.Module):
    """A model that is no chain. It may compute its own loss, and call a norm of its first block once more."""

    def __init__(
        self, blocks: list[nn.Module], loss: Callable[[Tensor, Tensor], Tensor] | None, *, reuses_norm: bool
    ) -> None:
        super().__init__()
        self.stem, self.blocks, self.head = nn.Linear(WIDTH, WIDTH), nn.ModuleList(blocks), Head()
        self.own_loss, self.reuses_norm = loss, reuses_norm

    @override
    def forward(self, x: Tensor, labels: Tensor | None = None) -> Any:
        x = self.stem(x)
        for block in self.blocks:
            x = block(x)
        logits = self.head(self.blocks[0].get_submodule("norm")(x) if self.reuses_norm else x)
        return logits if self.own_loss is None or labels is None else {"loss": self.own_loss(logits, labels)}


LAYERS: dict[str, Callable[[], nn.Module]] = {
    "pair": Pair,
    "gelu": partial(Pair, functional.gelu),
    "attention": Attention,
    "looped": partial(Pair, repeats=2),
    "experts": Experts,
}
COUPLING_LAYERS: dict[str, Callable[[], nn.Module]] = {
    "softmax of features": partial(Pair, lambda x: 4 * x.softmax(-1)),
    "trained activation": lambda: Pair(TrainedActivation()),
    "mixing in training": lambda: Pair(CenteredInTraining()),
    "sum over positions": partial(Pair, before=lambda x: x.cumsum(1)),
    "batch mean": partial(Pair, before=lambda x: x - x.mean(0)),
    "batch norm": partial(BatchNorm, WIDTH),
}


def _compute_contrastive_loss(logits: Tensor, _: Tensor) -> Tensor:
    return functional.cross_entropy(logits[:, :2] @ logits[:, 2:].T, torch.arange(len(logits)))


def _compute_balancing_loss(logits: Tensor, labels: Tensor) -> Tensor:
    return functional.cross_entropy(logits, labels) + logits.softmax(-1).mean(0).square().mean()


def _compute_hardest_loss(logits: Tensor, labels: Tensor) -> Tensor:
    return functional.cross_entropy(logits, labels, reduction="none").max()


LOSSES: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "cross-entropy": functional.cross_entropy,
    "smoothed": partial(functional.cross_entropy, label_smoothing=0.1),
    "squared error": lambda logits, labels: functional.mse_loss(logits, functional.one_hot(labels, CLASSES).float()),
}
COUPLING_LOSSES: dict[str, Callable[[Tensor, Tensor], Tensor]] = {
    "contrastive": _compute_contrastive_loss,
    "balancing": _compute_balancing_loss,
    "hardest sample": _compute_hardest_loss,
    "root of the mean": lambda logits, labels: functional.cross_entropy(logits, labels).sqrt(),
}


class NormalizedSGD(Optimizer):
    """Divides each gradient by its own norm, or by the norm of all. The norm may become a Python number."""

    def __init__(self, params: Iterable[nn.Parameter], *, is_global: bool, reads_number: bool) -> None:
        super().__init__(params, {"lr": 0.05})
        self.is_global, self.reads_number = is_global, reads_number

    @override
    @torch.no_grad()
    def step(self) -> None:  # type: ignore[override]
        (group,) = self.param_groups
        params = [param for param in group["params"] if param.grad is not None]
        squares = [param.grad.square().sum() for param in params]
        if self.reads_number:
            squares = [square.item() for square in squares]
        for param, square in zip(params, squares, strict=True):
            norm = (sum(squares) if self.is_global else square) ** 0.5
            param.sub_(group["lr"] * param.grad / (norm + 1e-3))


def _create_muon(params: Iterable[nn.Parameter]) -> list[Optimizer]:
    params = list(params)
    matrices = torch.optim.Muon([param for param in params if param.dim() == 2], lr=0.01)
    return [matrices, torch.optim.SGD([param for param in params if param.dim() != 2], lr=0.1)]


def _create_clipping_sgd(params: Iterable[nn.Parameter]) -> Optimizer:
    def clip(optimizer: Optimizer, *_: Any) -> None:
        nn.utils.clip_grad_norm_(optimizer.param_groups[0]["params"], 0.05)

    optimizer = torch.optim.SGD(params, lr=0.5)
    optimizer.register_step_pre_hook(clip)
    return optimizer


OPTIMIZERS: dict[str, Callable[[Iterable[nn.Parameter]], Any]] = {
    "SGD": partial(torch.optim.SGD, lr=0.1, momentum=0.9, weight_decay=0.01),
    "AdamW": partial(torch.optim.AdamW, lr=0.01, eps=_EPSILON, weight_decay=0.1),
    "RMSprop": partial(torch.optim.RMSprop, lr=0.001, eps=_EPSILON),
    "Adagrad": partial(torch.optim.Adagrad, lr=0.01, eps=_EPSILON),
}
COUPLING_OPTIMIZERS: dict[str, Callable[[Iterable[nn.Parameter]], Any]] = {
    "Muon": _create_muon,
    "Adafactor": partial(torch.optim.Adafactor, eps=(_EPSILON, 1e-3)),
    "own norms": partial(NormalizedSGD, is_global=False, reads_number=False),
    "own norms as numbers": partial(NormalizedSGD, is_global=False, reads_number=True),
    "global norm": partial(NormalizedSGD, is_global=True, reads_number=False),
    "global norm as a number": partial(NormalizedSGD, is_global=True, reads_number=True),
    "clipping hook": _create_clipping_sgd,
}
