"""Checks that a model reveals its training data only through gradients that can be clipped.

Each check raises TaskError with the layer at fault. Checks of the per-sample gradients themselves are in
`per_sample_clipping`.
"""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from disttrain_runtime.errors import TaskError
from disttrain_runtime.torch_compat.modules import BatchNormBase


def check_samples_independent(model: nn.Module) -> None:
    """Reject layers that mix the samples of a batch, or whose weights reveal samples other than by a gradient."""
    for layer in model.modules():
        is_embedding = isinstance(layer, (nn.Embedding, nn.EmbeddingBag))
        if is_embedding and layer.max_norm is not None:
            raise TaskError(
                "Task: strategy.privacy does not support embeddings with max_norm, which rescales the rows of the "
                "tokens in a batch without any noise. Remove max_norm."
            )
        if is_embedding and layer.scale_grad_by_freq:
            raise TaskError(
                "Task: strategy.privacy does not support embeddings with scale_grad_by_freq, which makes a sample's "
                "gradient depend on the other samples. Remove scale_grad_by_freq."
            )
        # Opacus would explain this once per layer, and skips layers without trainable parameters.
        is_trained = any(param.requires_grad for param in layer.parameters(recurse=False))
        if isinstance(layer, BatchNormBase) and (is_trained or not layer.track_running_stats):
            raise TaskError(
                "Task: strategy.privacy does not support batch normalization, which makes a sample's gradient depend "
                "on the other samples. Use layer or group normalization."
            )


def check_buffers_unchanged(model: nn.Module, before: Mapping[str, Tensor]) -> None:
    """Reject a model whose buffers changed in training, because they would be saved without noise."""
    for name, buffer in model.named_buffers():
        if buffer.is_meta:  # It belongs to another pipeline stage.
            continue
        if name not in before or not torch.equal(buffer, before[name].to(buffer.device)):
            raise TaskError(
                f"Task: the buffer {name!r} changes in training, and strategy.privacy adds no noise to buffers. Remove "
                "running statistics, and use layer or group normalization instead of batch normalization."
            )
