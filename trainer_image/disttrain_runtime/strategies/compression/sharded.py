"""Gradients of a part of the model, or what has changed of it, compressed on their way between the replicas of that part.

What a replica has left to send is its own, also where one of its ranks dies: the others keep theirs. It is in the checkpoint, and of use
to a group that is cut in the same way; in another one it is lost, which costs what the compression of one step loses.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
from torch import Tensor, nn
from typing_extensions import override

from disttrain_contract.strategy import StrategyConfig
from disttrain_runtime.distributed.buckets import Room, pack, unpack
from disttrain_runtime.strategies.compression.bucket_view import Several, average
from disttrain_runtime.strategies.parallel.dtensor import to_local
from disttrain_runtime.strategies.sync.diloco import names_by_fragment


class PartCompressor(Several):
    """Of one rank, from one cut of the model to the next."""

    def __init__(
        self,
        config: StrategyConfig,
        model: nn.Module,
        parameters: Mapping[str, nn.Parameter],
        over: dist.ProcessGroup,
    ) -> None:
        """`parameters`: those of the model of which nobody else in this replica has the same part, by name."""
        self._parts = {name: to_local(p.detach()) for name, p in parameters.items()}
        """A compressor sees of a parameter what is here."""
        names, held = {part: name for name, part in self._parts.items()}, self._parts
        fragments = names_by_fragment(model, config.synchronization)
        super().__init__(config.compression, names, [[held[name] for name in f if name in held] for f in fragments])
        self._room, self._over = Room(), over
        for compressor in self._compressors:
            compressor.over = over

    def __contains__(self, name: str) -> bool:
        """Whether it compresses this parameter's values."""
        return name in self._parts

    def add_up(self, values: Mapping[str, Tensor], scale: float = 1.0, fragment: int = 0) -> None:
        """Values, by the name of their parameter, become their sums over the replicas, as they arrive. `scale`: the loss's."""
        compressor = self._compressors[fragment]
        compressor.scale = scale
        if dist.get_world_size(self._over) == 1:
            compressor.use_up({self._parts[name]: value for name, value in values.items()})
            return
        tensors = list(values.values())
        buckets = pack(tensors, self._room)
        average(compressor, buckets, [self._parts[name] for name in values])
        for value, mean in zip(tensors, unpack(buckets, tensors), strict=True):
            value.copy_(mean).mul_(dist.get_world_size(self._over))

    def settle(self, *, taken: bool) -> None:
        """The step was taken, or it was not."""
        if taken:
            self.taken()
        else:
            self.rollback()

    @override
    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Become that."""
        self.rollback()
        super().load_state_dict(state)
