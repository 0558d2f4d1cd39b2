"""Small classifiers whose sums can run in a random order, like those of a GPU kernel with atomic additions.

No noise is added. The operands are permuted and the result is permuted back, which changes only the rounding.
"""

from __future__ import annotations

from typing import Any

import numpy
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.detection.trial import BACKWARD, BOTH, read_trial

FEATURES, CLASSES, SAMPLES, BATCH = 64, 10, 4096, 32
_TOKENS, _WIDTH = 8, 32


def draw_order(size: int, noise: str = BOTH) -> Tensor:
    """Return a permutation that no recovery can repeat if the trial has this noise, and else the identity."""
    if read_trial().noise != noise:
        return torch.arange(size)
    return torch.from_numpy(numpy.random.default_rng().permutation(size))


class UnorderedLinear(nn.Linear):
    """Permutes all three dimensions of its products, and so the sums of the output or of the gradients."""

    def forward(self, inputs: Tensor) -> Tensor:
        multiply = _UnorderedBackward.apply if read_trial().noise == BACKWARD else _multiply
        return multiply(inputs.flatten(end_dim=-2), self.weight, self.bias).unflatten(0, inputs.shape[:-1])


def _multiply(inputs: Tensor, weight: Tensor, bias: Tensor | None, noise: str = BOTH) -> Tensor:
    rows, inner, columns = (draw_order(size, noise) for size in (*inputs.shape, len(weight)))
    left, right = _select(inputs, rows, inner).chunk(2, 1), _select(weight, columns, inner).chunk(2, 1)
    # Two partial sums, as in a split-K kernel. A single one in bfloat16 would rarely differ in a model this small.
    first = functional.linear(left[0], right[0], None if bias is None else bias[columns])
    return _select(first + functional.linear(left[1], right[1]), rows.argsort(), columns.argsort())


class _UnorderedBackward(torch.autograd.Function):
    """A linear layer that uses the unordered product only for its gradients."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, weight: Tensor, bias: Tensor) -> Tensor:
        ctx.save_for_backward(inputs, weight)
        return functional.linear(inputs, weight, bias)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, ...]:
        inputs, weight = (saved.to(gradient.dtype) for saved in ctx.saved_tensors)
        return (
            _multiply(gradient, weight.T, None, BACKWARD),
            _multiply(gradient.T, inputs.T, None, BACKWARD),
            gradient[draw_order(len(gradient), BACKWARD)].sum(0),
        )


def _select(matrix: Tensor, rows: Tensor, columns: Tensor) -> Tensor:
    return matrix.index_select(0, rows).index_select(1, columns)


class Convolution(nn.Module):
    """A 3 x 3 convolution with stride 2, batch normalization and ReLU."""

    def __init__(self, channels: int) -> None:
        super().__init__()
        self.linear = UnorderedLinear(9 * channels, _WIDTH)
        self.norm = nn.BatchNorm1d(_WIDTH)

    def forward(self, images: Tensor) -> Tensor:
        outputs = self.linear(functional.unfold(images, 3, padding=1, stride=2).mT).mT
        return self.norm(outputs).relu().unflatten(2, (images.shape[2] // 2, -1))


class TransformerBlock(nn.Module):
    """Attention with one head, and a feed-forward layer."""

    def __init__(self) -> None:
        super().__init__()
        self.project = nn.Sequential(nn.LayerNorm(_WIDTH), UnorderedLinear(_WIDTH, 3 * _WIDTH))
        self.feed_forward = nn.Sequential(
            nn.LayerNorm(_WIDTH), UnorderedLinear(_WIDTH, 2 * _WIDTH), nn.GELU(), UnorderedLinear(2 * _WIDTH, _WIDTH)
        )

    def forward(self, tokens: Tensor) -> Tensor:
        query, key, value = self.project(tokens).chunk(3, -1)
        order = draw_order(_TOKENS)
        tokens = tokens + functional.scaled_dot_product_attention(query, key[:, order], value[:, order])
        return tokens + self.feed_forward(tokens)


class GraphBlock(nn.Module):
    """Adds the messages of four neighbors one by one. In bfloat16, each addition rounds to 8 bits."""

    def __init__(self) -> None:
        super().__init__()
        self.message = UnorderedLinear(_WIDTH, _WIDTH)

    def forward(self, nodes: Tensor) -> Tensor:
        messages = self.message(nodes).relu() / 4
        for distance in draw_order(4).tolist():
            nodes = nodes + messages.roll(distance + 1, 1)
        return nodes


class ExpertBlock(nn.Module):
    """Adds the outputs of two of four experts one by one. Rounding can change which experts the next block chooses."""

    def __init__(self) -> None:
        super().__init__()
        self.router = UnorderedLinear(_WIDTH, 4)
        self.experts = UnorderedLinear(_WIDTH, 4 * _WIDTH)

    def forward(self, tokens: Tensor) -> Tensor:
        scores = self.router(tokens).softmax(-1)
        gates = scores.scatter(-1, scores.topk(2, largest=False).indices, 0)
        outputs = functional.gelu(self.experts(tokens)).unflatten(-1, (4, _WIDTH)) * gates[..., None]
        for expert in draw_order(4).tolist():
            tokens = tokens + outputs[..., expert, :]
        return tokens


_BLOCKS = {"transformer": TransformerBlock, "graph": GraphBlock, "experts": ExpertBlock}
MODELS = ("mlp", "convolution", *_BLOCKS)


def build_model(name: str) -> nn.Sequential:
    """Build one of `MODELS`."""
    width = 4 * _WIDTH
    if name == "mlp":
        layers = [UnorderedLinear(FEATURES, width), nn.LayerNorm(width), nn.GELU()]
        layers += [UnorderedLinear(width, width), nn.ReLU()]
    elif name == "convolution":
        layers = [nn.Unflatten(1, (1, 8, 8)), Convolution(1), Convolution(_WIDTH)]
    else:
        width = _TOKENS * _WIDTH
        layers = [nn.Unflatten(1, (_TOKENS, -1)), UnorderedLinear(FEATURES // _TOKENS, _WIDTH)]
        layers += [_BLOCKS[name](), _BLOCKS[name]()]
    return nn.Sequential(*layers, nn.Flatten(), nn.Dropout(0.1), UnorderedLinear(width, CLASSES))
