"""Joins the model shards that the Trainer has saved with FSDP or ZeRO, using the converters of torch and DeepSpeed.

Both converters unpickle the checkpoint. Rank zero calls `join_shards` on files that its own job has just written.
`disttrain export` runs this module as a program, and only with the user's consent:

    python -m disttrain_runtime.checkpoint.join_shards CHECKPOINT/SHARDS FILE
"""

from __future__ import annotations

import importlib
import sys
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from disttrain_contract.checkpoint_files import DTYPES, StoredTensor
from disttrain_contract.export import (
    FSDP_SHARDS,
    TRAINER_PLAN_FILE,
    ExportPlan,
    encode_safetensors,
    remove_wrapper_names,
)

_Shards = tuple[dict[str, StoredTensor], Callable[[str], Tensor]]
"""The type and shape of each tensor, and a function that reads one by name."""


def join_shards(shards: Path, target: Path) -> None:
    """Write the tensors that the checkpoint's export plan names to a safetensors file, one at a time.

    Args:
        shards: The subdirectory of a checkpoint that `find_shards` has returned.
        target: The file to write.

    Raises:
        ValueError: The shards lack a tensor, which `from_pretrained` would initialize at random.
    """
    (planned,) = ExportPlan.decode((shards.parent / TRAINER_PLAN_FILE).read_bytes()).weights.values()
    stored, read = _open_dcp(shards) if shards.name == FSDP_SHARDS else _open_zero(shards)
    keys = {remove_wrapper_names(key): key for key in stored}
    if missing := sorted(planned.keys() - keys.keys()):
        raise ValueError(f"{shards.name} has no tensor {missing[0]}")

    def read_bytes(name: str) -> bytes:
        return read(keys[name]).detach().reshape(-1).view(torch.uint8).numpy().tobytes()  # NumPy has no bfloat16.

    with target.open("wb") as file:
        file.writelines(encode_safetensors({name: stored[keys[name]] for name in planned or keys}, read_bytes))


def _open_dcp(shards: Path) -> _Shards:
    dcp = importlib.import_module("torch.distributed.checkpoint")
    reader = dcp.FileSystemReader(shards)
    metadata = reader.read_metadata()
    reader.read_metadata = lambda *_, **__: metadata  # Each load would parse it again.
    entries = {
        key.removeprefix("model."): entry
        for key, entry in metadata.state_dict_metadata.items()
        if isinstance(entry, dcp.TensorStorageMetadata)
    }

    def read(name: str) -> Tensor:
        tensor = torch.empty(entries[name].size, dtype=entries[name].properties.dtype, device="cpu")
        try:
            with warnings.catch_warnings():
                warnings.filterwarnings("ignore", "torch.distributed is")
                dcp.load({"model": {name: tensor}}, storage_reader=reader, no_dist=True)
        except dcp.CheckpointException as error:  # It is not an Exception.
            raise ValueError(f"{name} cannot be read: {error.failures[0][0]}") from error
        return tensor

    return {name: _describe_tensor(entry.properties.dtype, entry.size) for name, entry in entries.items()}, read


def _open_zero(shards: Path) -> _Shards:
    # The checkpoint has a copy of this module, which anyone who can write to the volume could have changed.
    converter = importlib.import_module("deepspeed.utils.zero_to_fp32")
    state = converter.get_fp32_state_dict_from_zero_checkpoint(str(shards.parent), tag=shards.name, lazy_mode=True)
    stored = {name: _describe_tensor(tensor.dtype, tensor.shape) for name, tensor in state.items()}
    return stored, lambda name: state[name].contiguous()


def _describe_tensor(dtype: torch.dtype, shape: Any) -> StoredTensor:
    return StoredTensor(DTYPES[str(dtype).removeprefix("torch.")][0], tuple(shape), ())


if __name__ == "__main__":
    try:
        join_shards(Path(sys.argv[1]), Path(sys.argv[2]))
    except Exception as failure:  # The client shows the last line.
        sys.exit(f"\n{type(failure).__name__}: {' '.join(str(failure).split())}")
