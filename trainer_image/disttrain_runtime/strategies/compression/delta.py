"""What replicas that train alone have learnt, compressed as gradients are: the sum over the ranks of weight × (common - own).

With error feedback, so that a change which one exchange leaves out is part of the next one. It pays more here than for gradients: a
residual is added after many steps, and small changes have added up by then (Sarfi et al. 2025, "Communication Efficient LLM Pre-training
with SparseLoCo").
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.distributed.buckets import Room, pack, unpack
from disttrain_runtime.strategies.compression.bucket_view import Several, average


class Progress(Several):
    """Of a model whose parts are exchanged one by one; each part has a compressor, as each has its own turn."""

    def __bool__(self) -> bool:
        return bool(self._compressors)

    def total(
        self, part: int, common: Sequence[Tensor], own: Sequence[Tensor], weight: float, room: Room
    ) -> list[Tensor]:
        """Of this part's parameters, the same bits on all ranks. A collective."""
        buckets = pack(common, room, minus=own)
        for bucket in buckets:
            bucket.flat.mul_(weight * dist.get_world_size())  # as a compressor gives the mean
        average(self._compressors[part], buckets, own)
        return unpack(buckets, common)

    @override
    def rank_local_state(self) -> Mapping[str, Any]:
        return super().rank_local_state() if self else {}
