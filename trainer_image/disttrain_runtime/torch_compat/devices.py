"""The state of CUDA devices."""

from __future__ import annotations

import torch


def has_cuda_context(index: int) -> bool:
    """Return whether this process has a context on a GPU, without creating one. A context takes some hundred MB."""
    return bool(torch._C._cuda_hasPrimaryContext(index))


def list_used_gpus() -> list[int]:
    """Return the GPUs on which this process has a context. CUDA must be initialized."""
    return list(filter(has_cuda_context, range(torch.cuda.device_count())))
