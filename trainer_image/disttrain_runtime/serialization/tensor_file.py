"""Computes the layout of safetensors files, writes them and parses them.

The safetensors library is used only for reading. Its writer needs the whole file as Python bytes, which costs two extra
copies of the state and holds the GIL. With the layout known in advance, a snapshot copies each tensor once, to its
final position in a buffer that is then passed to the kernel.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from math import prod
from pathlib import Path

import safetensors.torch  # It may still be executing, because its import of torch attaches the runtime.
import torch
from torch import Tensor

from disttrain_contract.checkpoint_files import (
    DTYPES,
    MODEL_KEY,
    TENSORS_SUFFIX,
    StoredCheckpoint,
    encode_header,
    is_shared_file,
)
from disttrain_runtime.errors import TaskError
from disttrain_runtime.system.durable import LARGE_BYTES, PAGE_BYTES, replace_file_from

ALIGNMENT = 8
"""The data section starts at a multiple of this, so that the file can be memory-mapped. Large files use pages."""

DTYPES_BY_NAME: dict[str, torch.dtype] = {name: getattr(torch, dtype) for dtype, (name, _) in DTYPES.items()}
DTYPE_NAMES = {dtype: name for name, dtype in DTYPES_BY_NAME.items()}


@dataclass(frozen=True, slots=True)
class TensorEntry:
    """The position of one tensor in the data section of a file."""

    name: str
    dtype: torch.dtype
    shape: tuple[int, ...]
    offset: int
    bytes: int


@dataclass(frozen=True, slots=True)
class FileLayout:
    """The header of a safetensors file and the positions of its tensors."""

    header: bytes
    entries: tuple[TensorEntry, ...]
    bytes: int
    """The size of the data section."""


def compute_layout(tensors: Mapping[str, Tensor], metadata: Mapping[str, str] | None = None) -> FileLayout:
    """Compute the file layout for a set of tensors.

    Tensors are sorted by decreasing element size, then by name. This aligns every tensor and makes equal state produce
    identical files.

    Raises:
        TaskError: A tensor is sparse or has a dtype that safetensors does not support.
    """
    entries: list[TensorEntry] = []
    end = 0
    for name, tensor in sorted(tensors.items(), key=lambda item: (-item[1].element_size(), item[0])):
        if tensor.dtype not in DTYPE_NAMES or tensor.layout != torch.strided:
            raise TaskError(
                f"tensor {name} cannot be saved: safetensors does not support {tensor.dtype} with {tensor.layout}"
            )
        size = prod(tensor.shape) * tensor.element_size()
        entries.append(TensorEntry(name, tensor.dtype, tuple(tensor.shape), end, size))
        end += size
    alignment = PAGE_BYTES if end >= LARGE_BYTES else ALIGNMENT
    header = encode_header(
        ((entry.name, DTYPE_NAMES[entry.dtype], entry.shape) for entry in entries), alignment, metadata
    )
    return FileLayout(header, tuple(entries), end)


def write_full_model(checkpoint: Path, on_tensor: Callable[[], None] = lambda: None) -> None:
    """Join the model's shards in a checkpoint folder into its `model.safetensors`, one tensor at a time.

    As in an unsharded checkpoint, the file lacks frozen parameters and the further names of tied ones.

    Raises:
        OSError: A file cannot be read or written.
        ValueError: The checkpoint is damaged.
    """
    stored = StoredCheckpoint.open(checkpoint)
    tensors = {
        n: t for n, t in stored.list_tensors().items() if not t.tied_to and not any(map(is_shared_file, t.files))
    }
    if not tensors:
        return
    layout = compute_layout(
        {name: torch.empty(t.shape, dtype=DTYPES_BY_NAME[t.dtype], device="meta") for name, t in tensors.items()}
    )

    def read_parts() -> Iterator[bytes | memoryview]:
        yield layout.header
        for entry in layout.entries:
            for name in tensors[entry.name].files:
                on_tensor()
                stored.verify([name])
            if entry.bytes:
                yield memoryview(stored.read_tensor(tensors[entry.name]))

    replace_file_from(checkpoint / f"{MODEL_KEY}{TENSORS_SUFFIX}", read_parts())


def parse(data: bytes) -> dict[str, Tensor]:
    """Return the tensors in the contents of a safetensors file. Raises ValueError if it is malformed."""
    try:
        tensors: dict[str, Tensor] = safetensors.torch.load(data)
    except (safetensors.SafetensorError, KeyError, TypeError, RuntimeError, OverflowError) as error:
        raise ValueError(f"not a safetensors file ({str(error)[:200]})") from error
    return tensors
