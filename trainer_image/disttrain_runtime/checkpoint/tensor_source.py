"""`TensorSource`: provides the bytes of tensors to the thread that writes a checkpoint, one chunk at a time."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from functools import partial

import torch
from torch import Tensor

from disttrain_runtime.checkpoint.sharing import CheckpointFile, LazyPart
from disttrain_runtime.serialization.parts import split_into_chunks
from disttrain_runtime.serialization.tensor_file import compute_layout
from disttrain_runtime.system.buffers import view_bytes

MAX_COPIED_BYTES = 16 * 1024 * 1024
"""A rank copies files up to this total size, so that neither training nor the next snapshot waits for the volume."""


class TensorSource:
    """Reads the live tensors, so training must wait until the files are written."""

    def can_read_later(self, tensor: Tensor) -> bool:
        """Return whether the part of a tensor stays valid while training goes on, without a further copy."""
        return False

    def build_part(self, tensor: Tensor, *, is_frozen: bool = False) -> LazyPart:
        """Return the values of a tensor in row-major order. With `is_frozen`, training should not change them."""
        return LazyPart(tensor.nbytes, partial(read_chunks, tensor.detach()))

    def build_parts(self, tensors: Sequence[Tensor], *, is_frozen: bool = False) -> list[LazyPart]:
        """Return the result of `build_part` for each tensor of one file."""
        return [self.build_part(tensor, is_frozen=is_frozen) for tensor in tensors]

    def build_file(
        self, tensors: Mapping[str, Tensor], version: str = "", metadata: Mapping[str, str] | None = None
    ) -> CheckpointFile:
        """Return a safetensors file. Only one of frozen tensors has a `version`. Raises like `compute_layout`."""
        layout = compute_layout(tensors, metadata)
        parts = self.build_parts([tensors[entry.name] for entry in layout.entries], is_frozen=bool(version))
        return CheckpointFile([layout.header, *parts], version)


LIVE_TENSORS = TensorSource()


def copy_to_host(tensor: Tensor) -> Tensor:
    """Return a contiguous copy on the CPU. A quantized tensor becomes an ordinary one."""
    return torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu").copy_(tensor.detach())


def read_chunks(tensor: Tensor) -> Iterator[memoryview]:
    """Yield the bytes of a tensor on any device."""
    for chunk in split_into_chunks(tensor if type(tensor) is Tensor else copy_to_host(tensor)):
        yield view_bytes(chunk.resolve_conj().cpu().contiguous())
