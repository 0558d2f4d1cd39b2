"""`DeferredFiles`: the large files of a framework's checkpoint, which a thread writes from the snapshot.

The framework still decides what its checkpoint contains, and writes the small files itself. Only the step in which
`torch.save` or safetensors would move the bytes is replaced, so the files keep their formats and their readers.
"""

from __future__ import annotations

import struct
import sys
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import IO, cast

import torch
from torch import Tensor

from disttrain_runtime.checkpoint.sharing import CheckpointFile, LazyPart
from disttrain_runtime.checkpoint.tensor_source import MAX_COPIED_BYTES, TensorSource
from disttrain_runtime.serialization.tensor_file import DTYPE_NAMES
from disttrain_runtime.torch_compat.archives import pickle_without_data

MIN_DEFERRED_BYTES = 8 * 1024 * 1024
"""A smaller file is written at once, so that the next snapshot does not depend on the volume."""
_ALIGNMENT = 64
"""The records of `torch.save` start at multiples of this, which `torch.load(mmap=True)` passes on to the tensors."""
_PADDING = struct.Struct("<2sH")
"""The name and the length of the extra field of a ZIP header with which torch aligns a record."""
_ZIP64_BYTES = 1 << 30


class DeferredFiles:
    """Collects the files of one rank. Each method returns False if its caller must write the file itself.

    Args:
        source: The snapshot of the present state, or None to refuse all files.

    Attributes:
        files: The accepted files by their paths in the checkpoint.
    """

    def __init__(self, source: TensorSource | None = None) -> None:
        self._source = source
        self.files: dict[str, CheckpointFile] = {}

    @property
    def is_enabled(self) -> bool:
        """Whether any file may be accepted."""
        return self._source is not None

    def add_safetensors(
        self, name: str, tensors: Mapping[str, Tensor], metadata: Mapping[str, str] | None = None
    ) -> bool:
        """Take the place of `safetensors.torch.save_file`."""
        if self._source is None or not all(map(_is_plain, tensors.values())):
            return False
        if not _should_defer(self._source, tensors.values()):
            return False
        self.files[name] = self._source.build_file(tensors, metadata=metadata)
        return True

    def add_torch_file(self, name: str, value: object) -> bool:
        """Take the place of `torch.save`. The object is pickled at once, so it may change afterward."""
        if self._source is None or (pickled := pickle_without_data(value)) is None:
            return False
        data, storages = pickled
        if not _should_defer(self._source, storages):
            return False
        records = {"data.pkl": CheckpointFile([data]), "byteorder": CheckpointFile([sys.byteorder.encode()])}
        for key, storage in enumerate(storages):
            records[f"data/{key}"] = CheckpointFile([self._source.build_part(storage)])
        records["version"] = CheckpointFile([b"3\n"])
        size = sum(record.size for record in records.values())  # The manifest gets the size with the ZIP headers.
        self.files[name] = CheckpointFile([LazyPart(size, partial(_read_archive, records))])
        return True


def _is_plain(tensor: Tensor) -> bool:
    is_dense = type(tensor.detach()) is Tensor and tensor.layout == torch.strided
    return is_dense and tensor.dtype in DTYPE_NAMES and not tensor.is_meta


def _should_defer(source: TensorSource, tensors: Iterable[Tensor]) -> bool:
    """Return whether a file is large and in the snapshot. Other tensors need copies, for which memory may be short."""
    total = missing = 0
    for tensor in tensors:
        total += tensor.nbytes
        if not source.can_read_later(tensor):
            missing += tensor.nbytes
    return total >= MIN_DEFERRED_BYTES and missing <= MAX_COPIED_BYTES


class _Output:
    """Keeps what `zipfile` writes. It cannot seek, so each checksum follows its data, as in torch's own archives."""

    def __init__(self) -> None:
        self.size = 0
        self._chunks: list[bytes | memoryview] = []

    def write(self, data: bytes | memoryview) -> int:
        self._chunks.append(data)
        self.size += len(data)
        return len(data)

    def flush(self) -> None:
        pass

    def take_chunks(self) -> list[bytes | memoryview]:
        chunks, self._chunks = self._chunks, []
        return chunks


def _read_archive(records: Mapping[str, CheckpointFile]) -> Iterator[bytes | memoryview]:
    """Yield the ZIP archive that `torch.load` reads, without holding more than one chunk of a record."""
    output = _Output()
    with zipfile.ZipFile(cast(IO[bytes], output), "w") as archive:
        for name, record in records.items():
            info = zipfile.ZipInfo(f"archive/{name}")
            info.CRC = 0
            is_zip64 = record.size > _ZIP64_BYTES
            padding = -(output.size + len(info.FileHeader(is_zip64)) + _PADDING.size) % _ALIGNMENT
            info.extra = _PADDING.pack(b"FB", padding) + bytes(padding)
            with archive.open(info, "w", force_zip64=is_zip64) as member:
                for chunk in record.read():
                    member.write(chunk)
                    yield from output.take_chunks()
    yield from output.take_chunks()
