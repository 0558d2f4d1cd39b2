"""The position of the loops as bytes, and the weights of a loop's checkpoint. Neither holds pickle."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import safetensors.torch
from torch import Tensor

from disttrain_contract.loop_shards import SHARD_WEIGHTS
from disttrain_runtime.recovery.rank_state import join_parts, split_parts
from disttrain_runtime.serialization.digests import flatten_to_bytes, split_into_chunks
from disttrain_runtime.serialization.tensor_file import compute_layout
from disttrain_runtime.system.buffers import view_bytes

POSITION_FILE = "disttrain_position_{}"


def encode_position(position: Mapping[str, Any]) -> bytes:
    """Encode nested JSON values and bytes."""
    parts: dict[bytes, int] = {}
    text = json.dumps(position, default=lambda part: {"bytes": parts.setdefault(part, len(parts))})
    return join_parts(*parts, text.encode())


def decode_position(data: bytes) -> dict[str, Any]:
    """Invert `encode_position`."""
    *parts, text = split_parts(data)
    position: dict[str, Any] = json.loads(text, object_hook=lambda o: parts[o["bytes"]] if o.keys() == {"bytes"} else o)
    return position


def _get_weights_path(directory: Path, shard: int | None) -> Path:
    return directory / ("model.safetensors" if shard is None else SHARD_WEIGHTS.format(shard))


def write_weights(directory: Path, shard: int | None, weights: Mapping[str, Tensor]) -> None:
    """Write the weights of a replicated model, or one rank's shard, with at most one chunk in host memory."""
    layout = compute_layout(weights)
    with _get_weights_path(directory, shard).open("wb") as file:
        file.write(layout.header)
        for entry in layout.entries:
            for chunk in split_into_chunks(weights[entry.name]) if entry.bytes else ():
                file.write(view_bytes(flatten_to_bytes(chunk).cpu()))


def read_weights(directory: Path, rank: int) -> dict[str, Tensor]:
    """Return what `write_weights` wrote for a rank."""
    shard = rank if _get_weights_path(directory, 0).exists() else None
    return safetensors.torch.load_file(_get_weights_path(directory, shard))
