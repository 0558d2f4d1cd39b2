"""The position of a loop as bytes, and the weights of its checkpoint. Neither holds pickle.

A checkpoint of a loop with two ranks has these files besides the files of the session:

    model.safetensors        the weights, unless each rank has a shard of its own
    disttrain_position_0     {"kind": "loops", "version": 1, "loops": [...], "rng": {"<bytes>": 0}, ...}
    disttrain_position_1     the same for rank 1. The bytes to which the JSON refers precede it.
"""

from __future__ import annotations

import json
import os
from dataclasses import fields
from pathlib import Path
from typing import Any, TypeVar

import safetensors.torch
from torch import Tensor

from disttrain_contract import env
from disttrain_contract.decode import build
from disttrain_contract.loop_shards import SHARD_WEIGHTS
from disttrain_runtime.checkpoint.framework.calls import LoopEntry
from disttrain_runtime.errors import ForeignCheckpointError
from disttrain_runtime.recovery.state.rank_state import join_parts, split_parts
from disttrain_runtime.serialization.records import check_version
from disttrain_runtime.system.hashing import list_hashes, open_hashes, seal_hashes
from disttrain_runtime.system.wording import choose_wording

T = TypeVar("T")

POSITION_FILE = "disttrain_position_{}"
_BYTES = "<bytes>"
_WRITERS = {"loops": "with resumeLoops (--resume-loops)", "protect": "with disttrain_runtime.protect()"}
"""How a script is protected that saves each kind of position."""


def encode_position(position: object) -> bytes:
    """Encode nested dataclasses, JSON values and bytes."""
    parts: dict[bytes, int] = {}

    def convert(value: Any) -> dict[str, Any]:
        if isinstance(value, bytes):
            return {_BYTES: parts.setdefault(value, len(parts))}
        values = {field.name: getattr(value, field.name) for field in fields(value)}
        if isinstance(value, LoopEntry):
            values |= seal_hashes(_select_text_hashes(values), os.environ.get(env.PREFIX + "JOB_UID", ""))
        return values

    text = json.dumps(position, default=convert)
    return join_parts(*parts, text.encode())


def _select_text_hashes(entry: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of a `LoopEntry` that have hashes of the script's strings, which may be secrets."""
    return {name: entry[name] for name in ("texts", "arguments")}


def decode_position(data: bytes) -> dict[str, Any]:
    """Invert `encode_position`, with a dict for each dataclass."""
    *parts, text = split_parts(data)
    position: dict[str, Any] = json.loads(text, object_hook=lambda o: parts[o[_BYTES]] if o.keys() == {_BYTES} else o)
    return position


def build_position(cls: type[T], data: bytes, own: LoopEntry, *, kind: str, version: int) -> T:
    """Invert `encode_position` for a dataclass with the fields `kind`, `version` and `entry`.

    That entry can be compared only with `own`.

    Raises:
        ForeignCheckpointError: The position has another kind. The job fails, and its state is kept.
        StateVersionError: The position has another version, with the same effect.
    """
    position = decode_position(data)
    fresh = choose_wording(cluster="spec.checkpoint.resume: Never", local="--fresh")
    if (saved := position.get("kind", kind)) != kind:
        writer = _WRITERS.get(saved, f"as {saved!r}")
        raise ForeignCheckpointError(
            f"the loop's state was saved {writer}, so it cannot be continued {_WRITERS[kind]}. It is kept. Protect "
            f"the loop as before, or run the job with {fresh} to start from step 0"
        )
    check_version("the position of the loop", position, version)
    position["entry"] |= open_hashes(_select_text_hashes(position["entry"]), list_hashes([own.texts, own.arguments]))
    return build(cls, position, is_trusted=True)


def name_weights_file(shard: int | None) -> str:
    """Return the name of the file with the weights of a replicated model, or with one rank's shard."""
    return "model.safetensors" if shard is None else SHARD_WEIGHTS.format(shard)


def read_weights(directory: Path, rank: int) -> dict[str, Tensor]:
    """Return a rank's `Capture.state` in a checkpoint."""
    shard = rank if (directory / name_weights_file(0)).exists() else None
    return safetensors.torch.load_file(directory / name_weights_file(shard))
