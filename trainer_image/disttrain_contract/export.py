"""`ExportPlan`, which tells `disttrain export` how to turn a checkpoint into a folder for `from_pretrained`.

The ranks have the model and its libraries, and the client may not even have torch. The ranks therefore decide which
files the folder has and how its tensors are named, and store that in the checkpoint. The client only copies bytes.
"""

from __future__ import annotations

import io
import json
import re
import zipfile
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from disttrain_contract.checkpoint_files import ELEMENT_BYTES, StoredCheckpoint, StoredTensor, encode_header

PLAN_FILE = "export.zip"
"""The name of the plan among the static files of a checkpoint."""
MODEL_WEIGHTS = "model.safetensors"
ADAPTER_WEIGHTS = "adapter_model.safetensors"
BASE_FOLDER = "base/"
"""Contains the model to which an adapter applies."""
TRAINER_PLAN_FILE = "disttrain_export.zip"
"""The plan in a checkpoint of a sharded Trainer. It has one weights file, or none and a warning that says why."""
JOINED_WEIGHTS = "disttrain_export_weights"
"""That weights file, if the job has joined its shards itself."""
FSDP_SHARDS = "pytorch_model_fsdp_0"
TRAINER_RANK_WEIGHTS = "disttrain_weights_{}"
"""One rank's part of a model that `from_pretrained` has sharded."""
TRAINER_WEIGHTS = re.compile(r"(.*/)?(adapter_|pytorch_)?model(-\d+-of-\d+)?\.(safetensors|bin)")
WRAPPED_MODULES = ("_orig_mod", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")
"""The attributes in which torch.compile, activation checkpointing or offloading, and FSDP1 keep their module."""
_SHARD_FILE = re.compile(rf"({FSDP_SHARDS}|global_step\d+)/.+")
_EMPTY_SAFETENSORS_BYTES = 48
_INDEX = "plan.json"
_FILES = "files/"


@dataclass(kw_only=True)
class ExportPlan:
    """The contents of an exported folder. Paths are relative to it."""

    files: dict[str, bytes] = field(default_factory=dict)
    """Configuration and tokenizer files by path."""
    weights: dict[str, dict[str, str]] = field(default_factory=dict)
    """For each safetensors file, maps the names in it to the names in the checkpoint. If empty, the names are kept."""
    needs_base: bool = False
    """Whether `BASE_FOLDER` is always exported, because the base model cannot be loaded from anywhere else."""
    warnings: list[str] = field(default_factory=list)
    """Messages about missing files, for the user."""

    def encode(self) -> bytes:
        """Return the plan as a ZIP archive. Equal plans give equal bytes, so that a job stores the archive once."""
        index = {"weights": self.weights, "needsBase": self.needs_base, "warnings": self.warnings}
        members = {_FILES + path: data for path, data in self.files.items()}
        members[_INDEX] = json.dumps(index, sort_keys=True).encode()
        buffer = io.BytesIO()
        with zipfile.ZipFile(buffer, "w") as archive:
            for name in sorted(members):
                archive.writestr(zipfile.ZipInfo(name), members[name])  # A ZipInfo has a fixed date.
        return buffer.getvalue()

    @classmethod
    def decode(cls, data: bytes) -> ExportPlan:
        """Parse the result of `encode`. The caller must check the paths. Raises ValueError."""
        try:
            with zipfile.ZipFile(io.BytesIO(data)) as archive:
                if any(member.compress_type != zipfile.ZIP_STORED for member in archive.infolist()):
                    raise ValueError("it is compressed")  # It could expand to any size.
                index = json.loads(archive.read(_INDEX))
                files = {n.removeprefix(_FILES): archive.read(n) for n in archive.namelist() if n.startswith(_FILES)}
            return cls(
                files=files,
                weights={path: {k: str(v) for k, v in names.items()} for path, names in index["weights"].items()},
                needs_base=bool(index["needsBase"]),
                warnings=[str(warning) for warning in index["warnings"]],
            )
        except (zipfile.BadZipFile, ValueError, KeyError, TypeError, AttributeError, RuntimeError) as error:
            raise ValueError(f"{PLAN_FILE} cannot be read ({error})") from error


class ExportedFile(NamedTuple):
    """One file of an export: about its size, a function that yields its bytes, and the files that this one reads."""

    size: int
    read: Callable[[], Iterator[bytes | bytearray]]
    sources: frozenset[str] = frozenset()


def list_task_files(checkpoint: StoredCheckpoint, *, with_base: bool) -> tuple[dict[str, ExportedFile], list[str]]:
    """Return the export of a `Task` by path, and its warnings. It has no files if the state has no model.

    Without a plan, the whole state dict goes into one file. The caller must check the paths. Raises ValueError.
    """
    if not (stored := checkpoint.list_tensors()):
        return {}, []
    data = checkpoint.read_static_file(PLAN_FILE)
    plan = ExportPlan() if data is None else ExportPlan.decode(data)
    weights = plan.weights or {MODEL_WEIGHTS: {name: name for name in stored}}
    files: dict[str, ExportedFile] = {}

    def is_wanted(path: str) -> bool:
        return with_base or plan.needs_base or not path.startswith(BASE_FOLDER)

    def encode(tensors: Mapping[str, StoredTensor]) -> Iterator[bytes | bytearray]:
        return encode_safetensors(tensors, lambda name: checkpoint.read_tensor(tensors[name]))

    def read_plan_file(path: str) -> Iterator[bytes]:
        yield plan.files[path]

    for path in filter(is_wanted, weights):
        if missing := sorted(set(weights[path].values()) - stored.keys()):
            raise ValueError(f"it has no tensor {missing[0]}")
        tensors = {remove_wrapper_names(name): stored[source] for name, source in weights[path].items()}
        sources = frozenset(name for tensor in tensors.values() for name in tensor.files)
        files[path] = ExportedFile(sum(each.nbytes for each in tensors.values()), partial(encode, tensors), sources)
    for path in filter(is_wanted, plan.files):
        files[path] = ExportedFile(len(plan.files[path]), partial(read_plan_file, path))
    return files, plan.warnings


def remove_wrapper_names(name: str) -> str:
    """Return the name that a tensor has without torch.compile, activation checkpointing and FSDP1."""
    return ".".join(part for part in name.split(".") if part not in WRAPPED_MODULES)


def find_shards(sizes: Mapping[str, int]) -> str | None:
    """Return the subdirectory with the model's shards, unless the Trainer has also saved the whole model.

    Args:
        sizes: The size in bytes of each file of a Trainer's checkpoint, by path.
    """
    # Under ZeRO-3, older versions of transformers leave an adapter file without tensors.
    if any(TRAINER_WEIGHTS.fullmatch(name) and size > _EMPTY_SAFETENSORS_BYTES for name, size in sizes.items()):
        return None
    folders = {match[1] for match in map(_SHARD_FILE.fullmatch, sizes) if match}
    if len(folders) > 1:
        raise ValueError(f"it has the shards of several saves ({', '.join(sorted(folders))})")
    return next(iter(folders), None)


def encode_safetensors(
    tensors: Mapping[str, StoredTensor], read: Callable[[str], bytes | bytearray]
) -> Iterator[bytes | bytearray]:
    """Yield the header and then each tensor. Larger elements come first, so that every tensor is aligned."""
    names = sorted(tensors, key=lambda name: (-ELEMENT_BYTES[tensors[name].dtype], name))
    yield encode_header(((name, tensors[name].dtype, tensors[name].shape) for name in names), metadata={"format": "pt"})
    for name in names:
        yield read(name)
