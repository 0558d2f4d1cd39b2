"""The files of a checkpoint in the runtime's format, and a reader for its model that needs no torch.

A checkpoint consists of named entries, such as `model`, `optimizer` or `part_0` for the shard of rank 0:

    manifest.json               the size and digest of every other file, and the shapes of the model's tensors
    structure[_RANK].json       the nested entries, which refer to tensors by name; tied tensors share one name
    ENTRY.safetensors           the entry's tensors, except for frozen parameters
    frozen-ENTRY.safetensors    its frozen parameters
    digests-ENTRY.json          a digest of each frozen parameter, to recognize it without reading the file
    static-NAME                 a file that does not change during a run, such as the model's configuration

The `frozen-` and `static-` files are *shared*: checkpoints in which they are equal store them once.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import product
from math import prod
from pathlib import Path
from typing import Any, NamedTuple

from disttrain_contract.paths import MANIFEST

TENSORS_SUFFIX = ".safetensors"
FROZEN_PREFIX = "frozen-"
DIGESTS_PREFIX = "digests-"
STATIC_PREFIX = "static-"
STRUCTURE_PREFIX = "structure"
RECORD_PREFIX = "disttrain_"
"""Prefix of the files with which a restore is checked, and with the state that no state dict has."""
SHARD_KEY_PREFIX = "part_"
"""Prefix of the entry in which a rank saves its shard."""
MODEL_KEY = "model"
MAX_HEADER_BYTES = 100_000_000
"""The limit of the safetensors format."""
DTYPES = {
    "float64": ("F64", 8), "float32": ("F32", 4), "float16": ("F16", 2), "bfloat16": ("BF16", 2),
    "int64": ("I64", 8), "int32": ("I32", 4), "int16": ("I16", 2), "int8": ("I8", 1), "bool": ("BOOL", 1),
    "uint64": ("U64", 8), "uint32": ("U32", 4), "uint16": ("U16", 2), "uint8": ("U8", 1),
    "float8_e4m3fn": ("F8_E4M3", 1), "float8_e5m2": ("F8_E5M2", 1), "complex64": ("C64", 8),
}  # fmt: skip
"""The safetensors name and the element size of each dtype, by its name in torch."""
ELEMENT_BYTES = dict(DTYPES.values())
_CHUNK = 4 * 1024 * 1024

Shape = tuple[int, ...]


def name_frozen_file(key: str) -> str:
    """Return the name of the file with the frozen parameters of an entry."""
    return f"{FROZEN_PREFIX}{key}{TENSORS_SUFFIX}"


def name_digests_file(key: str) -> str:
    """Return the name of the file with the digests of an entry's frozen parameters."""
    return f"{DIGESTS_PREFIX}{key}.json"


def is_shared_file(name: str) -> bool:
    """Return whether checkpoints in which this file is equal store it once."""
    return name.startswith((FROZEN_PREFIX, STATIC_PREFIX))


def is_index_file(name: str) -> bool:
    """Return whether a file is one of the small ones that `StoredCheckpoint.list_tensors` needs."""
    return name.endswith(".json") and not name.startswith(STATIC_PREFIX)


def parse_tensor_file_name(name: str) -> str | None:
    """Return the entry whose tensors a file holds, or None for any other file."""
    if not name.endswith(TENSORS_SUFFIX) or name.startswith(STATIC_PREFIX):
        return None
    return name.removeprefix(FROZEN_PREFIX).removesuffix(TENSORS_SUFFIX)


@dataclass(frozen=True, slots=True)
class TensorLocation:
    """The safetensors dtype and the shape of a tensor in a file, and the position of its first byte."""

    dtype: str
    shape: Shape
    start: int


def encode_header(
    tensors: Iterable[tuple[str, str, Shape]], alignment: int = 8, metadata: Mapping[str, str] | None = None
) -> bytes:
    """Return the bytes that precede the data in a safetensors file.

    Args:
        tensors: The name, safetensors dtype and shape of each tensor, in the order of the data.
        alignment: The result is padded to a multiple of this many bytes.
        metadata: The file's `__metadata__`.
    """
    fields: dict[str, object] = {"__metadata__": dict(metadata)} if metadata else {}
    begin = 0
    for name, dtype, shape in tensors:
        end = begin + prod(shape) * ELEMENT_BYTES[dtype]
        fields[name] = {"dtype": dtype, "shape": shape, "data_offsets": (begin, end)}
        begin = end
    text = json.dumps(fields, separators=(",", ":")).encode()
    text += b" " * (-(8 + len(text)) % alignment)
    return len(text).to_bytes(8, "little") + text


def read_header(read: Callable[[int, int], bytes], file_size: int) -> dict[str, TensorLocation]:
    """Return the tensors of a safetensors file, given a function that reads `(offset, size)`.

    Raises:
        ValueError: The header is malformed, or refers to bytes outside the file.
    """
    length = int.from_bytes(read(0, min(8, file_size)), "little")
    if length > min(MAX_HEADER_BYTES, file_size - 8):
        raise ValueError("not a safetensors file (its header is too long)")
    locations = {}
    spans = []
    with _convert_errors("not a safetensors file"):
        for name, fields in json.loads(read(8, length)).items():
            shape = _parse_shape(fields["shape"])
            (begin, end) = _parse_shape(fields["data_offsets"])
            if end - begin != prod(shape) * ELEMENT_BYTES[fields["dtype"]]:
                raise ValueError(f"tensor {name[:100]!r} has invalid offsets")
            locations[name] = TensorLocation(fields["dtype"], shape, 8 + length + begin)
            spans.append((begin, end))
        spans.sort()
        if [0, *(end for _, end in spans)] != [*(begin for begin, _ in spans), file_size - 8 - length]:
            raise ValueError("its tensors do not fill it")
    return locations


def is_tiling(regions: Collection[tuple[Shape, Shape]], shape: Shape) -> bool:
    """Return whether the distinct, non-empty (offsets, sizes) regions cover the shape without overlap.

    All ranks split a dimension in the same way, so the regions must form a full grid.
    """
    if not regions or any(not len(offsets) == len(sizes) == len(shape) for offsets, sizes in regions):
        return not regions and prod(shape) == 0
    combinations = 1
    for dimension, size in enumerate(shape):
        spans = sorted({(offsets[dimension], sizes[dimension]) for offsets, sizes in regions})
        ends = [0, *(offset + length for offset, length in spans)]
        if [offset for offset, _ in spans] != ends[:-1] or ends[-1] != size:
            return False
        combinations *= len(spans)
    return combinations == len(regions)


@dataclass(frozen=True, slots=True)
class StoredSlice:
    """A region of a tensor: its file, its name in that file, and its start index in each dimension."""

    file: str
    name: str
    offsets: Shape


@dataclass(frozen=True, slots=True)
class StoredTensor:
    """One tensor of the model's state dict.

    Attributes:
        dtype: Its safetensors name, such as `F32`.
        shape: The full shape, whatever the strategy.
        slices: Where its values are.
        tied_to: An earlier name of the same tensor, if there is one.
    """

    dtype: str
    shape: Shape
    slices: tuple[StoredSlice, ...]
    tied_to: str | None = None

    @property
    def files(self) -> frozenset[str]:
        """The files that `StoredCheckpoint.read_tensor` reads."""
        return frozenset(part.file for part in self.slices)

    @property
    def nbytes(self) -> int:
        """The size of the full tensor."""
        return prod(self.shape) * ELEMENT_BYTES[self.dtype]


class ManifestFile(NamedTuple):
    """The size in bytes and the SHA-256 digest that a file had when its checkpoint was committed."""

    size: int
    sha256: str


class StoredCheckpoint:
    """Reads the model of a checkpoint folder, one tensor at a time.

    Only the files that are read must exist. Each is compared with the manifest before its first use. Methods raise
    ValueError if the checkpoint is damaged, and OSError if a file cannot be read.

    Attributes:
        manifest: The fields of manifest.json.
        files: The size and SHA-256 digest of each file.
    """

    def __init__(self, folder: Path, manifest: Mapping[str, Any]) -> None:
        self._folder = folder
        self.manifest = manifest
        self.files = list_manifest_files(manifest)
        self._verified: set[str] = set()
        self._headers: dict[str, dict[str, TensorLocation]] = {}

    @classmethod
    def open(cls, folder: Path) -> StoredCheckpoint:
        """Read the manifest of a folder such as `step-00000040`."""
        manifest, _ = parse_manifest((folder / MANIFEST).read_bytes())
        return cls(folder, manifest)

    def list_tensors(self) -> dict[str, StoredTensor]:
        """Return the model's tensors in the order of its state dict. This reads only the index files."""
        tensors: dict[str, StoredTensor] = {}
        first_names: dict[tuple[StoredSlice, ...], str] = {}
        slices = self._list_slices()
        with _convert_errors("its structure does not match its manifest"):
            for parameter in self.manifest["fingerprint"]["parameters"]:
                name = parameter["name"]
                shape = _parse_shape(parameter["shape"])
                parts = tuple(slices[name])
                first = first_names.setdefault(parts, name)
                tensors[name] = StoredTensor(
                    DTYPES[parameter["dtype"]][0], shape, parts, first if first != name else None
                )
        return tensors

    def read_tensor(self, tensor: StoredTensor) -> bytearray:
        """Return the full tensor's bytes in row-major order."""
        regions: dict[tuple[Shape, Shape], tuple[str, TensorLocation]] = {}
        for part in tensor.slices:
            location = self._read_header(part.file).get(part.name)
            if location is None or location.dtype != tensor.dtype:
                raise ValueError(f"{part.file} has no tensor {part.name} of type {tensor.dtype}")
            if prod(location.shape):
                regions.setdefault((part.offsets or (0,) * len(location.shape), location.shape), (part.file, location))
        if not is_tiling(regions, tensor.shape):
            raise ValueError(f"the slices of {tensor.slices[0].name} do not tile its shape {list(tensor.shape)}")
        data = bytearray(tensor.nbytes)
        element = ELEMENT_BYTES[tensor.dtype]
        view = memoryview(data)
        for (offsets, sizes), (name, location) in regions.items():
            with (self._folder / name).open("rb") as file:
                file.seek(location.start)
                for start, length in _list_runs(tensor.shape, offsets, sizes):
                    if file.readinto(view[start * element : (start + length) * element]) != length * element:
                        raise ValueError(f"{name} was truncated while it was being read")
        return data

    def read_shape(self, part: StoredSlice) -> Shape:
        """Return the sizes of a region."""
        if (location := self._read_header(part.file).get(part.name)) is None:
            raise ValueError(f"{part.file} has no tensor {part.name}")
        return location.shape

    def read_static_file(self, name: str) -> bytes | None:
        """Return a file that all checkpoints of the run share, or None if the checkpoint does not have it."""
        return self._read(STATIC_PREFIX + name) if STATIC_PREFIX + name in self.files else None

    def verify(self, names: Iterable[str]) -> None:
        """Compare files with the manifest, unless that was done before."""
        for name in names:
            if name in self._verified:
                continue
            if name not in self.files or Path(name).name != name or not (self._folder / name).is_file():
                raise ValueError(f"{name} is missing")
            digest = hashlib.sha256()
            with (self._folder / name).open("rb") as file:
                while chunk := file.read(_CHUNK):
                    digest.update(chunk)
                if (file.tell(), digest.hexdigest()) != self.files[name]:
                    raise ValueError(f"{name} does not match its digest")
            self._verified.add(name)

    def _read(self, name: str) -> bytes:
        self.verify([name])
        return (self._folder / name).read_bytes()

    def _read_header(self, name: str) -> dict[str, TensorLocation]:
        if name not in self._headers:
            self.verify([name])
            with (self._folder / name).open("rb") as file:

                def read(offset: int, size: int) -> bytes:
                    file.seek(offset)
                    return file.read(size)

                self._headers[name] = read_header(read, self.files[name].size)
        return self._headers[name]

    def _list_slices(self) -> dict[str, list[StoredSlice]]:
        """Return the slices of each tensor of the model. The slices of a whole tensor have no offsets."""
        slices: dict[str, list[StoredSlice]] = {}
        index = {name: self._read(name) for name in self.files if is_index_file(name)}
        with _convert_errors("its structure cannot be read"):
            structures = [json.loads(data) for name, data in index.items() if name.startswith(STRUCTURE_PREFIX)]
            for key, node in (item for structure in structures for item in structure.items()):
                if key != MODEL_KEY and not key.startswith(SHARD_KEY_PREFIX):
                    continue
                model = node if key == MODEL_KEY else dict(node["dict"]).get(MODEL_KEY, {"dict": []})
                frozen = json.loads(index.get(name_digests_file(key), b"{}"))
                for name, value in model["dict"]:
                    if not isinstance(value, dict) or not value.keys() & {"slice", "tensor"}:
                        continue
                    reference, offsets, _ = value.get("slice", (value, [], None))
                    file = name_frozen_file(key) if reference["tensor"] in frozen else key + TENSORS_SUFFIX
                    slices.setdefault(name, []).append(StoredSlice(file, reference["tensor"], _parse_shape(offsets)))
        return slices


def parse_manifest(data: bytes) -> tuple[dict[str, Any], str]:
    """Return the fields of manifest.json and their digest. Raises ValueError if it is damaged."""
    with _convert_errors("its manifest cannot be read"):
        body = json.loads(data)
        digest = body.pop("digest", None)
        is_intact = digest == digest_manifest(body)
    if not is_intact:
        raise ValueError("its manifest does not match its own digest")
    return body, digest


def list_manifest_files(body: Mapping[str, Any]) -> dict[str, ManifestFile]:
    """Return the files of a parsed manifest by name. The caller must check the names. Raises ValueError."""
    with _convert_errors("its manifest cannot be read"):
        return {str(file["name"]): ManifestFile(int(file["bytes"]), str(file["sha256"])) for file in body["files"]}


def digest_manifest(body: Mapping[str, Any]) -> str:
    """Return the digest of a manifest's fields, which do not include the digest itself."""
    return "sha256:" + hashlib.sha256(json.dumps(body, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def _list_runs(shape: Shape, offsets: Shape, sizes: Shape) -> Iterator[tuple[int, int]]:
    """Yield the start and the length, in elements of the full tensor, of each contiguous run of a region."""
    split = max((d for d in range(len(shape)) if sizes[d] != shape[d]), default=0)
    strides = [prod(shape[d + 1 :]) for d in range(len(shape))]
    for index in product(*(range(offsets[d], offsets[d] + sizes[d]) for d in range(split))):
        first = (*index, *offsets[split:])
        yield sum(i * stride for i, stride in zip(first, strides, strict=True)), prod(sizes[split:])


def _parse_shape(values: Sequence[Any]) -> Shape:
    if not (isinstance(values, list) and all(type(value) is int and 0 <= value < 2**63 for value in values)):
        raise ValueError("a shape or offset is not a list of non-negative integers")
    return tuple(values)


@contextmanager
def _convert_errors(problem: str) -> Iterator[None]:
    """Turn the errors that malformed JSON can cause into a ValueError."""
    try:
        yield
    except (ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError) as error:
        raise ValueError(f"{problem} ({type(error).__name__}: {str(error)[:200]})") from error
