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


def name_weights_file(shard: int | None) -> str:
    """Return the name of the file with the weights of a replicated model, or with one rank's shard."""
    return "model.safetensors" if shard is None else SHARD_WEIGHTS.format(shard)


def read_weights(directory: Path, rank: int) -> dict[str, Tensor]:
    """Return a rank's `Capture.state` in a checkpoint."""
    shard = rank if (directory / name_weights_file(0)).exists() else None
    return safetensors.torch.load_file(directory / name_weights_file(shard))
