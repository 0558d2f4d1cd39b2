"""Small classifiers whose sums can run in a random order, like those of a GPU kernel with atomic additions.

No noise is added. The operands are permuted and the result is permuted back, which changes only the rounding.
"""

from __future__ import annotations

import numpy
import torch
from torch import Tensor, nn
from torch.nn import functional

from benchmarks.detection.trial import DETERMINISTIC, read_trial

FEATURES, CLASSES, SAMPLES, BATCH = 64, 10, 4096, 32
_TOKENS, _WIDTH = 8, 32


def draw_order(size: int) -> Tensor:
    """Return a permutation from the operating system's entropy, which no recovery can repeat."""
    if read_trial().mode == DETERMINISTIC:
        return torch.arange(size)
    return torch.from_numpy(numpy.random.default_rng().permutation(size))


class UnorderedLinear(nn.Linear):
    """Permutes all three dimensions of its product, and so the sums of the output and of each gradient."""

    def forward(self, inputs: Tensor) -> Tensor:
        flat = inputs.flatten(end_dim=-2)
        rows, inner, columns = map(draw_order, (*flat.shape, self.out_features))
        left, right = _select(flat, rows, inner).chunk(2, 1), _select(self.weight, columns, inner).chunk(2, 1)
        # Two partial sums, as in a split-K kernel. A single one in bfloat16 would rarely differ in a model this small.
        outputs = functional.linear(left[0], right[0], self.bias[columns]) + functional.linear(left[1], right[1])
        return _select(outputs, rows.argsort(), columns.argsort()).unflatten(0, inputs.shape[:-1])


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
