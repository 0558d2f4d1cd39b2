"""The state of CUDA devices."""

from __future__ import annotations

import torch
from torch import nn


def has_cuda_context(index: int) -> bool:
    """Return whether this process has a context on a GPU, without creating one. A context takes some hundred MB."""
    return bool(torch._C._cuda_hasPrimaryContext(index))


def list_used_gpus() -> list[int]:
    """Return the GPUs on which this process has a context. CUDA must be initialized."""
    return list(filter(has_cuda_context, range(torch.cuda.device_count())))


def has_cudnn_dropout(model: nn.Module) -> bool:
    """Return whether a model has recurrent layers whose dropout uses cuDNN's generator, which nothing can read."""
    layers = (each for each in model.modules() if isinstance(each, nn.RNNBase) and each.dropout and each.num_layers > 1)
    return any(weight.is_cuda for each in layers for weight in each.parameters()) and torch.backends.cudnn.enabled
