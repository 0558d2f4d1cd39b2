"""Captures a rank's random generators as bytes, and lists and loads the weights of a model.

An unchanged script is never reseeded, so each rank continues with its own random numbers after a restart.
"""

from __future__ import annotations

import ctypes
import math
import random
import struct
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor, nn

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.recovery.state.buffers import fit_buffers, list_buffers
from disttrain_runtime.recovery.state.dtensors import get_local_tensor, is_dtensor, load_local_tensors
from disttrain_runtime.serialization.parts import list_dense_parts
from disttrain_runtime.torch_compat.fsdp import list_sharded_parameters, reshard
from disttrain_runtime.torch_compat.model_plan import list_model_members

_PYTHON_STATE = struct.Struct("=625Id")
"""The Mersenne Twister's words and position, and the cached normal variate or NaN."""
_NUMPY_STATE = struct.Struct("=2496sqqd")
"""The Mersenne Twister's words, its position (-1 for no state), and whether and which normal variate is cached."""
_LENGTH = struct.Struct("=q")
USED_IMPORTS: set[str] = set()
"""The lazily imported modules whose seeds the generators have got so far. See `tracking.import_seeds`."""


def to_bytes(tensor: Tensor) -> bytes:
    """Return a copy of a tensor's memory."""
    dense = tensor.detach().cpu().contiguous()
    return ctypes.string_at(dense.data_ptr(), dense.nbytes)


def from_bytes(data: bytes) -> Tensor:
    """Return a copy of the bytes as a uint8 tensor."""
    return torch.frombuffer(bytearray(data), dtype=torch.uint8) if data else torch.empty(0, dtype=torch.uint8)


def join_parts(*parts: bytes) -> bytes:
    """Concatenate byte strings so that `split_parts` can separate them."""
    return b"".join(piece for part in parts for piece in (_LENGTH.pack(len(part)), part))


def split_parts(data: bytes) -> list[bytes]:
    """Invert `join_parts`."""
    parts = []
    offset = 0
    while offset < len(data):
        start = offset + _LENGTH.size
        offset = start + _LENGTH.unpack_from(data, offset)[0]
        parts.append(data[start:offset])
    return parts


def capture_rng() -> bytes:
    """Return the state of the global generators of Python, NumPy, torch and the GPUs: about 10 KB."""
    _, words, variate = random.getstate()
    python = _PYTHON_STATE.pack(*words, math.nan if variate is None else variate)
    numpy = _NUMPY_STATE.pack(b"", -1, 0, 0.0)
    if "numpy" in sys.modules and isinstance(state := sys.modules["numpy"].random.get_state(), tuple):
        numpy = _NUMPY_STATE.pack(state[1].tobytes(), *state[2:])
    gpus = _list_gpus() if torch.cuda.is_initialized() else ()  # type: ignore[no-untyped-call]
    cuda = b"".join(to_bytes(torch.cuda.get_rng_state(index)) for index in gpus)
    return join_parts(python, numpy, to_bytes(torch.get_rng_state()), cuda, *map(str.encode, sorted(USED_IMPORTS)))


def restore_rng(data: bytes) -> None:
    """Set the global generators to a result of `capture_rng`, in any process."""
    python, numpy, cpu, cuda, *imports = split_parts(data)
    USED_IMPORTS.clear()
    USED_IMPORTS.update(map(bytes.decode, imports))
    *words, variate = _PYTHON_STATE.unpack(python)
    random.setstate((3, tuple(words), None if math.isnan(variate) else variate))
    keys, position, *cached = _NUMPY_STATE.unpack(numpy)
    if position >= 0 and (module := sys.modules.get("numpy")) is not None:
        module.random.set_state(("MT19937", module.frombuffer(keys, dtype="uint32"), position, *cached))
    torch.set_rng_state(from_bytes(cpu))
    if cuda and torch.cuda.is_available():
        for position, index in enumerate(_list_gpus()):
            present = to_bytes(torch.cuda.get_rng_state(index))
            saved = cuda[position * len(present) :][: len(present)]
            if saved and saved != present:  # Setting even an equal state reseeds the dropout of cuDNN's RNNs.
                torch.cuda.set_rng_state(from_bytes(saved), index)


def _list_gpus() -> list[int]:
    """Return all GPUs, starting with the current one. Their generators can be used without creating a context."""
    first, count = torch.cuda.current_device(), torch.cuda.device_count()
    return [*range(first, count), *range(first)]


@contextmanager
def preserve_rng() -> Iterator[None]:
    """Undo the block's use of the global generators."""
    rng = capture_rng()
    try:
        yield
    finally:
        restore_rng(rng)


def export_weights(model: nn.Module) -> dict[str, Tensor]:
    """Return the live parameters and persistent buffers by name. Tied weights appear once, and no hook runs."""
    members = list_model_members(model)
    buffers = {f"{path}:{name}": buffer for path, name, buffer in members.list_persistent_buffers()}
    weights: dict[str, Tensor] = {}
    for name, tensor in (*zip(members.parameter_names, members.parameters, strict=True), *buffers.items()):
        data = tensor.data
        if type(data) is Tensor or is_dtensor(data):
            weights[name] = data
        elif hasattr(data, "__tensor_flatten__"):  # A quantized weight of torchao consists of other tensors.
            weights |= {f"{name}#{index}": part.data for index, part in enumerate(list_dense_parts(data))}
        else:  # One of bitsandbytes has memory of its own.
            weights[name] = data.as_subclass(Tensor) if _has_own_memory(data) else data
    return weights


def export_shard(model: nn.Module) -> dict[str, Tensor]:
    """Return this rank's part of each weight, also while FSDP2 has gathered some after an evaluation."""
    weights = export_weights(model) | list_sharded_parameters(model)
    return {name: get_local_tensor(value).detach() for name, value in weights.items()}


def load_shard(model: nn.Module, weights: Mapping[str, Tensor]) -> None:
    """Copy the result of `export_shard` into the model. Raises RecoveryError if it does not fit."""
    reshard(model)  # The next forward pass would use the gathered initial weights.
    weights = fit_buffers(list_buffers(model), weights, lambda: export_shard(model))
    load_local_tensors(export_shard(model), weights)


def _has_own_memory(tensor: Tensor) -> bool:
    return type(tensor).__torch_dispatch__ is Tensor.__torch_dispatch__


def load_weights(model: nn.Module, weights: Mapping[str, Any]) -> None:
    """Copy the result of `export_weights` into the model. Raises RecoveryError if it is of another model."""
    weights = fit_buffers(list_buffers(model), weights, lambda: export_weights(model))
    own = export_weights(model)
    if {n: (t.shape, t.dtype) for n, t in own.items()} != {n: (t.shape, t.dtype) for n, t in weights.items()}:
        raise RecoveryError("the model has other parameters or buffers than before the restart")
    for name, tensor in own.items():
        tensor.copy_(weights[name])
