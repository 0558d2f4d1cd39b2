"""Per-sample gradient norms that are computed without materializing per-sample gradients.

For a linear layer with input a_i and output gradient b_i, sample i's weight gradient is b_i a_iᵀ, and its norm is
‖a_i‖ ‖b_i‖ (Goodfellow 2015, "Efficient Per-Example Gradient Computations"; for sequences, Li et al. 2021, "Large
Language Models Can Be Strong Differentially Private Learners"). The formulas for each layer type come from Opacus.
Squared norms add up over layers and over the ranks that hold slices of a layer.

The result is right only if each parameter is used once, by its own layer, on an input with one row per sample.
`check_layers_supported` tests what the model's structure reveals of that, and `GhostClipper.verify_norms` the rest.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from opacus.grad_sample import GradSampleModule, GradSampleModuleFastGradientClipping
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from torch.nn.functional import layer_norm
from torch.utils.hooks import RemovableHandle

from disttrain_runtime.distributed.mesh import TENSOR
from disttrain_runtime.errors import TaskError
from disttrain_runtime.strategies.blocks import is_recomputing
from disttrain_runtime.strategies.parallel.dtensor import is_sharded, to_local
from disttrain_runtime.strategies.parallel.sequence import NORMS
from disttrain_runtime.strategies.privacy.validation import has_approximate_gradients


class SquaredNorms(NamedTuple):
    """This rank's contribution to the squared gradient norms, as float64 tensors with one entry per sample.

    Attributes:
        partial: From parameters that are split over the tensor-parallel ranks. It must be summed over those ranks.
        complete: From the other parameters on this rank. It is equal on all tensor-parallel ranks.
    """

    partial: Tensor
    complete: Tensor


class SampleNormRecorder:
    """Records per-sample gradient norms with hooks on the layers of one rank.

    Args:
        device: The device of this rank.
        is_sequence_parallel: Whether activations between tensor-parallel layers are sharded along the sequence.

    Attributes:
        output_edges: Autograd edges of the recorded layers' outputs. Differentiating with respect to them triggers all
            hooks without computing any parameter gradient.
    """

    def __init__(self, device: torch.device, *, is_sequence_parallel: bool) -> None:
        self._device = device
        self._is_sequence_parallel = is_sequence_parallel
        self.output_edges: list[GradientEdge] = []
        self._is_recording = False
        self._samples = 0
        self._norms: dict[int, SquaredNorms] = {}
        self._seen: set[tuple[nn.Module, int]] = set()
        self._backward_hooks: list[RemovableHandle] = []

    def register(self, module: nn.Module, get_microbatch: Callable[[], int] = lambda: 0) -> None:
        """Hook the trainable layers of a module that is already sharded.

        Args:
            module: The model, or one pipeline stage.
            get_microbatch: Returns the index of the microbatch that is passing through the module.
        """
        for name, layer in module.named_modules():
            if any(param.requires_grad and not param.is_meta for param in layer.parameters(recurse=False)):
                # With sequence parallelism, run before PyTorch's own hook scatters the output along the sequence.
                hook = partial(self._on_forward, name, get_microbatch)
                layer.register_forward_hook(hook, prepend=self._is_sequence_parallel)

    @contextmanager
    def record(self, samples: int) -> Iterator[None]:
        """Make forward passes in this context, with `samples` rows each, record norms when they are differentiated."""
        self._norms = {}
        self._seen = set()
        self.output_edges = []
        self._is_recording = True
        self._samples = samples
        try:
            yield
        finally:
            self._is_recording = False

    def get_squared_norms(self, microbatch: int = 0) -> SquaredNorms:
        """Return what was recorded for a microbatch, with shape (samples,)."""
        if microbatch in self._norms:
            return self._norms[microbatch]
        return SquaredNorms(*(torch.zeros(self._samples, dtype=torch.float64, device=self._device) for _ in range(2)))

    def remove_backward_hooks(self) -> None:
        """Release the saved inputs, and ignore further backward passes through the recorded graphs."""
        for hook in self._backward_hooks:
            hook.remove()
        self._backward_hooks = []
        self.output_edges = []

    def _on_forward(
        self, name: str, get_microbatch: Callable[[], int], layer: nn.Module, inputs: tuple[Any, ...], output: Any
    ) -> None:
        if not self._is_recording or is_recomputing() or not isinstance(output, Tensor) or not output.requires_grad:
            return
        microbatch = get_microbatch()
        if (layer, microbatch) in self._seen:
            raise TaskError(
                f"Task: the layer {name!r} is called twice in one forward pass, so strategy.privacy cannot compute "
                "its per-sample gradient norms in a sharded model. Use a separate layer for each call, or remove "
                "strategy.parallelism."
            )
        self._seen.add((layer, microbatch))
        # An edge stays valid if a later layer modifies the output in place.
        self.output_edges.append(get_gradient_edge(output))
        hook = partial(self._on_backward, name, layer, [value.detach() for value in inputs], microbatch)
        self._backward_hooks.append(output.register_hook(hook))  # type: ignore[no-untyped-call]

    @torch.no_grad()
    def _on_backward(self, name: str, layer: nn.Module, inputs: list[Tensor], microbatch: int, grad: Tensor) -> None:
        *local_inputs, local_grad = (_localize(layer, value).contiguous() for value in (*inputs, grad))
        for param, norms in _compute_layer_norms(layer, local_inputs, local_grad).items():
            if len(norms) != self._samples:
                raise TaskError(
                    f"Task: strategy.privacy needs one row per sample along dimension 0 of each layer's input, but "
                    f"{name!r} saw {len(norms)} rows for a batch of {self._samples}. Keep the samples separate in the "
                    "model, or remove strategy.parallelism."
                )
            totals = self._norms[microbatch] = self.get_squared_norms(microbatch)
            (totals.partial if _has_partial_norm(layer, param) else totals.complete).add_(norms.double().square())


def check_layers_supported(model: nn.Module) -> None:
    """Raise TaskError if the unsharded model has a layer without a norm formula, or a shared parameter."""
    owners: dict[nn.Parameter, str] = {}
    for name, layer in model.named_modules():
        params = [param for param in layer.parameters(recurse=False) if param.requires_grad]
        if params and (type(layer) not in GradSampleModule.GRAD_SAMPLERS or has_approximate_gradients(layer)):
            raise TaskError(
                "Task: in a sharded model, strategy.privacy can compute per-sample gradient norms for nn.Linear, "
                f"nn.Embedding, normalization layers and zero-padded convolutions, but not for {name!r} "
                f"({type(layer).__name__}). Build it from those layers, or remove strategy.parallelism."
            )
        for param in params:
            if param in owners:
                raise TaskError(
                    f"Task: {owners[param]!r} and {name!r} share a parameter, so strategy.privacy cannot compute its "
                    "per-sample gradient norms in a sharded model. Untie them, or remove strategy.parallelism."
                )
            owners[param] = name


def _localize(layer: nn.Module, value: Tensor) -> Tensor:
    """Return the part of an activation or gradient that determines this rank's slice of the layer's gradient.

    A normalization layer's gradient is a sum over all sequence positions, so these are gathered. Collective then.
    """
    if isinstance(value, DTensor) and isinstance(layer, NORMS):
        return value.full_tensor()
    return to_local(value)


def _has_partial_norm(layer: nn.Module, param: nn.Parameter) -> bool:
    """Return whether this rank's norm covers only its tensor-parallel slice of the parameter.

    An embedding that is split by vocabulary sees all tokens on every rank, so each rank gets the complete norm.
    """
    is_split_by_vocabulary = isinstance(layer, nn.Embedding) and to_local(param).shape[0] != param.shape[0]
    return is_sharded(param, TENSOR) and not is_split_by_vocabulary


def _compute_layer_norms(layer: nn.Module, inputs: list[Tensor], grad: Tensor) -> dict[nn.Parameter, Tensor]:
    """Return the gradient norms, of shape (samples,), for each trainable parameter of a layer."""
    if isinstance(layer, nn.LayerNorm) and layer.bias is None:  # Opacus requires a bias.
        products = layer_norm(inputs[0], layer.normalized_shape, eps=layer.eps) * grad
        gradients = products.reshape(len(products), -1, *layer.normalized_shape).sum(1)
        return {layer.weight: gradients.flatten(1).norm(dim=1)}
    if isinstance(layer, nn.Embedding) and layer.padding_idx is not None:  # The padding row is never trained.
        grad = grad.masked_fill((inputs[0] == layer.padding_idx).unsqueeze(-1), 0)
    # FSDP replaces a module's class with a subclass of FSDPModule and the original.
    layer_class = type(layer).__bases__[1] if isinstance(layer, FSDPModule) else type(layer)
    norms: dict[nn.Parameter, Tensor] = {}
    if (sampler := GradSampleModuleFastGradientClipping.NORM_SAMPLERS.get(layer_class)) is not None:
        norms = sampler(layer, inputs, grad)
    if not norms:  # Opacus has direct formulas only for some layers and input shapes.
        sample_gradients = GradSampleModule.GRAD_SAMPLERS[layer_class](layer, inputs, grad)
        norms = {param: gradient.flatten(1).norm(dim=1) for param, gradient in sample_gradients.items()}
    return {param: values for param, values in norms.items() if param.requires_grad}
