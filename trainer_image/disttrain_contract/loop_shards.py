"""`ShardIndex`, with which each rank of a loop tells `disttrain export` which part of the model it has saved."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass

from disttrain_contract.decode import build, parse_object

SHARD_WEIGHTS = "disttrain_shard_{}.safetensors"
SHARD_INDEX = "disttrain_shard_{}.json"


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardTensor:
    """One rank's part of a parameter or a buffer.

    Attributes:
        key: Its name in the rank's file.
        name: Its name in the state dict of its pipeline stage, or else of the model.
        stage: The index of that stage.
        dtype: The name of its type in torch.
        shape: The shape of the full tensor.
        offsets: Where the part starts in the full tensor.
        is_idle: Whether it is outside the rank's stages, and the rank has not trained it.
    """

    key: str
    name: str
    stage: int | None = None
    dtype: str
    shape: tuple[int, ...]
    offsets: tuple[int, ...]
    is_buffer: bool = False
    is_idle: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ShardIndex:
    """The tensors of one rank, or else why the shards cannot be joined.

    Attributes:
        staged_keys: All keys of the tensors in the rank's stages. Other ranks may hold untrained copies of them.
    """

    tensors: tuple[ShardTensor, ...] = ()
    staged_keys: tuple[str, ...] = ()
    obstacle: str = ""

    def encode(self) -> bytes:
        """Return the contents of the file."""
        return json.dumps(asdict(self)).encode()

    @classmethod
    def decode(cls, data: bytes) -> ShardIndex:
        """Invert `encode`. Raises ValueError."""
        return build(cls, parse_object(data))
