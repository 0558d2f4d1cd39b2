"""`SliceRandomness`: gives each tensor-parallel rank its own random numbers for the activations that are sharded.

Dropout on a replicated activation needs the same mask on all ranks, or their copies would differ. On a slice, equal
masks would always drop the same heads, features or positions together, which the unsharded model does not do. See
appendix B.2 of Shoeybi et al. 2019, "Megatron-LM".

The generator's seed says which kind of region is running, so no other state has to follow it. Activation checkpointing
sets the generator back before it repeats a block, and each step and each pipeline layer reseeds it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import nn
from torch.distributed.device_mesh import DeviceMesh
from torch.nn import functional
from torch.overrides import TorchFunctionMode
from typing_extensions import override

from disttrain_runtime.task.rng import extend_key
from disttrain_runtime.task.strategies.parallel.tensor_plan import COLUMN, ROW, SUMMED_GRADIENTS

_LORA_PART = re.compile(r"\.(base_layer|lora_[AB]\.[^.]+)$")
_MAX_REGIONS = 1 << 16
"""A backward pass may return to a region of any microbatch of its step."""
_ELEMENTWISE_DRAWS = frozenset({
    functional.dropout, functional.dropout1d, functional.alpha_dropout, functional.rrelu, torch.dropout,
    torch.rand_like, torch.randn_like,
})  # fmt: skip


class SliceRandomness:
    """Switches the device's generator between the seeds that the ranks share and those of this rank.

    Attributes:
        is_enabled: Whether it does so. A model that draws nothing in its slices needs no switch.
        is_probing: Whether it also sets `has_drawn`.
        has_drawn: Whether a region has drawn random numbers.
    """

    def __init__(self) -> None:
        self.is_enabled = self.is_probing = self.has_drawn = False
        self._rank = 0
        self._generator = torch.default_generator
        self._shared_seeds: dict[int, int] = {}
        """For this rank's seed in each recent region, the shared seed that follows the region."""
        self._switch = torch.compiler.disable(self._switch_eagerly)  # type: ignore[no-untyped-call]

    def follow_pairs(self, model: nn.Module, styles: Mapping[str, str], mesh: DeviceMesh) -> None:
        """Treat the code between a column layer and the next sharded layer as a region, given the layers by name."""
        self._rank = mesh.get_local_rank()
        if mesh.device_type == "cuda":
            self._generator = torch.cuda.default_generators[torch.cuda.current_device()]
        # An adapter applies its dropout to the layer's input, but after the base layer has run.
        for name, style in {_LORA_PART.sub("", name): style for name, style in styles.items()}.items():
            layer = model.get_submodule(name)
            if style not in (ROW, SUMMED_GRADIENTS):
                layer.register_forward_pre_hook(self._leave)
            if style in (COLUMN, ROW):
                layer.register_forward_hook(self._enter if style == COLUMN else self._leave)

    def follow_positions(self, block: nn.Module) -> None:
        """Treat each elementwise draw in a sequence-parallel block as a region.

        Other draws decide about a whole sample or layer, as in stochastic depth, so all positions must share them.
        """
        forward = block.forward

        def forward_with_own_draws(*args: Any, **kwargs: Any) -> Any:
            if not self.is_enabled:
                return forward(*args, **kwargs)
            with _ElementwiseDraws(self._switch):
                return forward(*args, **kwargs)

        block.forward = forward_with_own_draws

    @contextmanager
    def keep_region(self) -> Iterator[None]:
        """Let the block set a shared seed, as a pipeline does between its layers, also inside a pair."""
        was_sharded = self.is_enabled and self._switch(False)
        yield
        if was_sharded:
            self._switch(True)

    def _enter(self, *_: object) -> None:
        if self.is_enabled:
            self._switch(True)

    def _leave(self, *_: object) -> None:
        if self.is_enabled:
            self._switch(False)

    def _switch_eagerly(self, is_sharded: bool) -> bool:
        """Enter or leave a region, and return whether the generator was in one."""
        generator, seed = self._generator, self._generator.initial_seed()
        was_sharded = seed in self._shared_seeds
        if is_sharded and not was_sharded:
            own = extend_key(seed, self._rank + 1)
            self._shared_seeds[own] = extend_key(seed, 0)
            if len(self._shared_seeds) > _MAX_REGIONS:
                self._shared_seeds = dict(list(self._shared_seeds.items())[_MAX_REGIONS // 2 :])
            generator.manual_seed(own)
        elif was_sharded and not is_sharded:
            if self.is_probing:
                self.has_drawn |= not generator.get_state().equal(generator.manual_seed(seed).get_state())
            generator.manual_seed(self._shared_seeds[seed])
        return was_sharded


class _ElementwiseDraws(TorchFunctionMode):
    def __init__(self, switch: Callable[[bool], bool]) -> None:
        super().__init__()
        self._switch = switch

    @override
    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:
        if func not in _ELEMENTWISE_DRAWS:
            return func(*args, **(kwargs or {}))
        was_sharded = self._switch(True)
        try:
            return func(*args, **(kwargs or {}))
        finally:
            self._switch(was_sharded)
