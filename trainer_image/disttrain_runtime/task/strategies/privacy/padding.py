"""The padding rows of embeddings, which PyTorch never trains and which DP-SGD must therefore leave alone."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from torch import Tensor, nn

GradientSampler = Callable[..., dict[nn.Parameter, Tensor]]
"""A function of Opacus that returns the gradients of a layer's parameters, each of shape (samples, *param.shape)."""


def list_padding_rows(model: nn.Module, params: Sequence[Tensor]) -> list[tuple[int, int]]:
    """Return the position in `params` and the padding row of each embedding that is trained."""
    positions = {param: position for position, param in enumerate(params)}
    layers = (layer for layer in model.modules() if isinstance(layer, nn.Embedding | nn.EmbeddingBag))
    padded = ((layer.weight, layer.padding_idx) for layer in layers if layer.padding_idx is not None)
    return sorted({(positions[weight], row) for weight, row in padded if weight in positions})


def exclude_padding_row(sampler: GradientSampler) -> GradientSampler:
    """Correct Opacus's sampler for an embedding, which ignores `padding_idx`."""

    def sample(layer: nn.Embedding | nn.EmbeddingBag, *args: object) -> dict[nn.Parameter, Tensor]:
        gradients = sampler(layer, *args)
        if layer.padding_idx is not None:
            for gradient in gradients.values():
                gradient[:, layer.padding_idx] = 0
        return gradients

    return sample
