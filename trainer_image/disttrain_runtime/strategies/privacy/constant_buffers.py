"""Buffers that may not change in training, because no noise covers what they would tell."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor, nn

from disttrain_runtime.errors import TaskError


def require_still(model: nn.Module, before: Mapping[str, Tensor]) -> None:
    """Raises TaskError when a buffer is another than before."""
    for name, value in model.named_buffers():
        if value.is_meta:  # another rank has it
            continue
        if name not in before or not torch.equal(value, before[name]):
            raise TaskError(
                f"Task: with strategy.privacy the buffer {name!r} changes in training, and no noise would cover what it "
                "tells about the data: use layer or group normalisation in place of batch normalisation, and no running statistics"
            )
