"""`DeferredFiles`: the large files of a framework's checkpoint, which a thread writes from the snapshot.

The framework still decides what its checkpoint contains, and writes the small files itself. Only the step in which
`torch.save` or safetensors would move the bytes is replaced, so the files keep their formats and their readers.
A result has no snapshot, so `ImmediateFiles` takes that step at once, and the commit need not read the files again.
"""

from __future__ import annotations

import struct
import sys
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import IO, cast

import torch
from torch import Tensor
from typing_extensions import override

from disttrain_runtime.checkpoint.manifest import FileEntry
from disttrain_runtime.checkpoint.script_saves import retry_when_full
from disttrain_runtime.checkpoint.sharing import CheckpointFile, FileWriter, LazyPart
from disttrain_runtime.checkpoint.tensor_source import LIVE_TENSORS, MAX_COPIED_BYTES, TensorSource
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
        if not self._accepts(name, tensors.values()):
            return False
        self._add(name, self._source.build_file(tensors, metadata=metadata))
        return True

    def add_torch_file(self, name: str, value: object) -> bool:
        """Take the place of `torch.save`. The object is pickled at once, so it may change afterward."""
        if self._source is None or (pickled := pickle_without_data(value)) is None:
            return False
        data, storages = pickled
        if not self._accepts(name, storages):
            return False
        records = {"data.pkl": CheckpointFile([data]), "byteorder": CheckpointFile([sys.byteorder.encode()])}
        for key, part in enumerate(self._source.build_parts(storages)):
            records[f"data/{key}"] = CheckpointFile([part])
        records["version"] = CheckpointFile([b"3\n"])
        size = sum(record.size for record in records.values())  # The manifest gets the size with the ZIP headers.
        self._add(name, CheckpointFile([LazyPart(size, partial(_read_archive, records))]))
        return True

    def _accepts(self, name: str, tensors: Iterable[Tensor]) -> bool:
        """Return whether a file is large and in the snapshot. Other tensors need copies, and memory may be short."""
        assert self._source is not None
        total = missing = 0
        for tensor in tensors:
            total += tensor.nbytes
            if not self._source.can_read_later(tensor):
                missing += tensor.nbytes
        return total >= MIN_DEFERRED_BYTES and missing <= MAX_COPIED_BYTES

    def _add(self, name: str, file: CheckpointFile) -> None:
        self.files[name] = file


class ImmediateFiles(DeferredFiles):
    """Writes and hashes each large file from the live tensors before its method returns, which may raise OSError.

    Args:
        draft: The directory to write to.
        replaced: The checkpoint of the same step, whose unchanged safetensors files are linked. It need not exist.

    Attributes:
        entries: The manifest entry of each file that has been written, by its name.
    """

    def __init__(self, draft: Path, replaced: Path) -> None:
        super().__init__(LIVE_TENSORS)
        self._draft = draft
        self._replaced = replaced
        self.entries: dict[str, FileEntry] = {}

    @override
    def _accepts(self, name: str, tensors: Iterable[Tensor]) -> bool:
        is_nested = "/" in name  # A Trainer's folders are moved into the draft only after its save.
        return not is_nested and sum(tensor.nbytes for tensor in tensors) >= MIN_DEFERRED_BYTES

    @override
    def _add(self, name: str, file: CheckpointFile) -> None:
        path = self._draft / name
        discard = partial(path.unlink, missing_ok=True)
        discard()  # As with `torch.save`, a second file of this name replaces the first.
        write = partial(FileWriter().write, self._draft, name, file, self._replaced)
        self.entries[name] = retry_when_full(path, write, reset=discard)


def _is_plain(tensor: Tensor) -> bool:
    is_dense = type(tensor.detach()) is Tensor and tensor.layout == torch.strided
    return is_dense and tensor.dtype in DTYPE_NAMES and not tensor.is_meta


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
