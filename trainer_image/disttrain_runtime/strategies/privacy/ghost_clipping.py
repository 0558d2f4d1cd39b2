"""How large the gradient of each sample is, without ever making it: for models of which a rank has a part.

For a linear layer with inputs a_i and the gradient b_i of its outputs, sample i's gradient is b_i a_iᵀ, and its norm |a_i| |b_i|:
Goodfellow 2015, "Efficient Per-Example Gradient Computations"; Li et al. 2021, "Large Language Models Can Be Strong Differentially Private
Learners" for sequences. The formulas of single layers are opacus's. Squares of different layers add up, and so do those of different ranks.

They are true only where a layer's parameters are used by that layer, once, on a row for each sample. `require_measurable` sees what can be seen
of that in a model, and `private_parts` compares one sample's norm with its gradient.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from opacus.grad_sample import GradSampleModule, GradSampleModuleFastGradientClipping
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.nn.functional import layer_norm
from torch.nn.modules.conv import _ConvNd
from torch.utils.hooks import RemovableHandle

from disttrain_runtime.distributed.mesh import TENSOR
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies.blocks import is_recomputing
from disttrain_runtime.strategies.parallel.dtensor import is_sharded, to_local
from disttrain_runtime.strategies.parallel.sequence import NORMS

Squares = tuple[Tensor, Tensor]
"""By sample: of parameters that are cut over the ranks of a layer, and of all others that are here."""


class SampleNorms:
    """Of the layers of a rank."""

    def __init__(self, *, sequence: bool) -> None:
        """`sequence`: between the layers that are cut a rank has only its places of each sample."""
        self._sequence, self._samples = sequence, 0
        self._squares: dict[int, Squares] = {}
        self._heard: set[tuple[nn.Module, int]] = set()
        self.edges: list[GradientEdge] = []
        """Where gradients come to the layers, since somebody began to listen."""
        self._ears: list[RemovableHandle] = []

    def follow(self, module: nn.Module, microbatch: Callable[[], int] = lambda: 0) -> None:
        """Listen to its layers, too, which have their parts already. `microbatch`: which one goes through them now."""
        for name, layer in module.named_modules():
            if any(p.requires_grad and not p.is_meta for p in layer.parameters(recurse=False)):
                # Before torch's own hook, which gives each rank its places of what comes out.
                layer.register_forward_hook(partial(self._passed, name, microbatch), prepend=self._sequence)

    @contextmanager
    def listening(self, samples: int) -> Iterator[None]:
        """What goes forward inside, so many samples in each microbatch, is heard when it goes backward."""
        self._squares, self._heard, self.edges, self._samples = {}, set(), [], samples
        try:
            yield
        finally:
            self._samples = 0

    def squares(self, microbatch: int, like: Tensor) -> Squares:
        """Of its samples, as far as they went backward. `like`: a number for each of them."""
        return self._squares.get(microbatch, (torch.zeros_like(like), torch.zeros_like(like)))

    def forget(self) -> None:
        """Who goes backward through the same passes again is not heard, and nothing is held of them."""
        for ear in self._ears:
            ear.remove()
        self._ears, self.edges = [], []

    def _passed(
        self, name: str, microbatch: Callable[[], int], layer: nn.Module, inputs: tuple[Any, ...], output: Any
    ) -> None:
        if not self._samples or is_recomputing() or not isinstance(output, Tensor) or not output.requires_grad:
            return
        number = microbatch()
        if (layer, number) in self._heard:
            raise TaskError(
                f"Task: with strategy.privacy the layer {name!r} is used twice in one pass, and what a sample's gradient is in both places would "
                "have to be added up before its norm is known: use a layer for each place, or leave parallelism out"
            )
        self._heard.add((layer, number))
        self.edges.append(get_gradient_edge(output))  # not the output, which may be changed in place behind the layer
        given = [t.detach() for t in inputs]
        ear = output.register_hook(partial(self._hear, name, layer, given, number, self._samples))  # type: ignore[no-untyped-call]
        self._ears.append(ear)

    @torch.no_grad()
    def _hear(
        self, name: str, layer: nn.Module, inputs: list[Tensor], number: int, samples: int, gradient: Tensor
    ) -> None:
        *given, back = (_seen(layer, tensor).contiguous() for tensor in (*inputs, gradient))
        for parameter, norms in _norms(layer, given, back).items():
            if len(norms) != samples:
                raise TaskError(
                    f"Task: with strategy.privacy each layer must see a row for each sample along dimension 0, but {name!r} saw {len(norms)} rows of "
                    f"{samples} samples: keep samples apart in the model, or leave parallelism out"
                )
            cut, whole = self.squares(number, norms.double())
            squares = norms.double().square()
            added = (cut + squares, whole) if _is_own(layer, parameter) else (cut, whole + squares)
            self._squares[number] = added


def _seen(layer: nn.Module, value: Tensor) -> Tensor:
    """What makes this rank's part of a sample's gradient. A norm's is the sum over all places of a sequence, wherever they are: a collective."""
    if isinstance(value, DTensor) and isinstance(layer, NORMS):
        return value.full_tensor()
    return to_local(value)


def _is_own(layer: nn.Module, parameter: nn.Parameter) -> bool:
    """This rank's gradient is a part of the sample's. An embedding that is cut by words hears all of them on each rank."""
    by_words = isinstance(layer, nn.Embedding) and to_local(parameter).shape[0] != parameter.shape[0]
    return is_sharded(parameter, TENSOR) and not by_words


def _norms(layer: nn.Module, inputs: list[Tensor], gradient: Tensor) -> dict[nn.Parameter, Tensor]:
    """By parameter: a norm for each sample."""
    if isinstance(layer, nn.LayerNorm) and layer.bias is None:  # opacus expects one
        scaled = layer_norm(inputs[0], layer.normalized_shape, eps=layer.eps) * gradient
        summed = scaled.reshape(len(scaled), -1, *layer.normalized_shape).sum(1)
        return {layer.weight: summed.flatten(1).norm(dim=1)}
    if isinstance(layer, nn.Embedding) and layer.padding_idx is not None:  # whose row is never trained
        gradient = gradient.masked_fill((inputs[0] == layer.padding_idx).unsqueeze(-1), 0)
    kind = _kind(layer)
    found: dict[nn.Parameter, Tensor] = {}
    if (sampler := GradSampleModuleFastGradientClipping.NORM_SAMPLERS.get(kind)) is not None:
        found = sampler(layer, inputs, gradient)
    if not found:  # opacus knows some norms for some shapes only
        samples = GradSampleModule.GRAD_SAMPLERS[kind](layer, inputs, gradient)
        found = {p: g.flatten(1).norm(dim=1) for p, g in samples.items()}
    return {p: norms for p, norms in found.items() if p.requires_grad}


def _kind(layer: nn.Module) -> type[nn.Module]:
    """FSDP gives what it cuts a class of its own."""
    kind: type[nn.Module] = type(layer).__bases__[1] if isinstance(layer, FSDPModule) else type(layer)
    return kind


def is_rough(layer: nn.Module) -> bool:
    """Whether opacus's gradients are near the true ones only: it counts a word once a sample there, and pads with zeros."""
    return isinstance(layer, nn.EmbeddingBag) or (isinstance(layer, _ConvNd) and layer.padding_mode != "zeros")


def require_measurable(model: nn.Module) -> None:
    """Raises TaskError for a model of which norms are not known, as far as its layers tell. The whole one, before it is cut."""
    held: dict[nn.Parameter, str] = {}
    for name, layer in model.named_modules():
        own = [p for p in layer.parameters(recurse=False) if p.requires_grad]
        if own and (type(layer) not in GradSampleModule.GRAD_SAMPLERS or is_rough(layer)):
            raise TaskError(
                f"Task: with strategy.privacy and a model that is split, norms of single samples are known for nn.Linear, nn.Embedding, norms and "
                f"convolutions padded with zeros, and not for {name!r} ({type(layer).__name__}): leave parallelism out, or build it of such layers"
            )
        for parameter in own:
            if parameter in held:
                raise TaskError(
                    f"Task: with strategy.privacy and a model that is split, {held[parameter]!r} and {name!r} may not share a parameter: what a "
                    "sample's gradient is in both places would have to be added up before its norm is known; untie them, or leave parallelism out"
                )
            held[parameter] = name
