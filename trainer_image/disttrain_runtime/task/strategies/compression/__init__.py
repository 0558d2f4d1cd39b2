"""Lossy compression of the gradients and parameter deltas that replicas send to each other.

A `Codec` (one per file) defines a wire format. The `Compressor` applies a codec to the parameters of one model shard
and adds error feedback; it is the only class that synchronizers use. To add a method, write a codec and list it in
`CODECS`.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch
import torch.distributed as dist
from torch import Tensor

from disttrain_contract.strategy import NONE, Compression
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.task.strategies.compression.codec import Codec
from disttrain_runtime.task.strategies.compression.compressor import Compressor
from disttrain_runtime.task.strategies.compression.error_feedback import RESIDUAL
from disttrain_runtime.task.strategies.compression.half import HalfCast, HalfCodec, is_stateful, make_half_cast
from disttrain_runtime.task.strategies.compression.power_sgd import PowerSGDCodec
from disttrain_runtime.task.strategies.compression.top_k import TopKCodec

__all__ = ["CODECS", "RESIDUAL", "Compressor", "HalfCast", "is_stateful", "make_compressor", "make_half_cast"]

CODECS: Mapping[str, Callable[[Compression], Codec]] = {
    "fp16": lambda _: HalfCodec(torch.float16),
    "bf16": lambda _: HalfCodec(torch.bfloat16),
    "powerSGD": lambda config: PowerSGDCodec(config.rank),
    "topK": lambda config: TopKCodec(config.ratio),
}
"""Codec factories by the value of `spec.strategy.compression.method`."""


def make_compressor(
    config: Compression,
    params: Mapping[str, Tensor],
    group: dist.ProcessGroup | None = None,
    *,
    buckets: Sequence[Sequence[str]] | None = None,
    error_feedback: bool = True,
    per_parameter: bool = False,
) -> Compressor | None:
    """Build the compressor that the job asks for.

    Args:
        config: The job's compression settings.
        params: Local tensors of the parameters that may be compressed, by name.
        group: Ranks that exchange these parameters; None for the default group.
        buckets: Parameter names of each point-to-point payload; see `Compressor`.
        error_feedback: False turns error feedback off even if the job asks for it. Synchronizers that leave the
            compression error in their local parameters need no separate residual.
        per_parameter: Encode each parameter independently of the others. Ranks that hold copies of a parameter next
            to different shards then lose the same information about it, so the copies stay equal.

    Returns:
        The compressor, or None if the job does not use compression.

    Raises:
        EntrypointError: The method is unknown.
    """
    if config.method == NONE:
        return None
    if config.method not in CODECS:
        raise EntrypointError(
            f"strategy.compression.method {config.method!r} is unknown to this runtime. "
            f"Use one of: {', '.join(CODECS)}."
        )
    codec = CODECS[config.method](config)
    codec.per_parameter = per_parameter
    return Compressor(codec, params, group, buckets=buckets, error_feedback=error_feedback and config.error_feedback)
