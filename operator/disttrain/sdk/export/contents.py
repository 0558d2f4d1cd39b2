"""Decides which files an export has, and produces their bytes. Functions raise ValueError for a damaged checkpoint."""

from __future__ import annotations

import hashlib
import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from disttrain_contract.checkpoint_files import ELEMENT_BYTES, StoredCheckpoint, StoredTensor
from disttrain_contract.export import BASE_FOLDER, MODEL_WEIGHTS, PLAN_FILE, ExportPlan

_CHUNK = 4 * 1024 * 1024
_TRAINER_WEIGHTS = re.compile(r"(.*/)?(adapter_|pytorch_)?model(-\d+-of-\d+)?\.(safetensors|bin)")
_TRAINER_STATE = re.compile(
    r"(optimizer|scheduler|scaler|rng_state|trainer_state|training_args|call\.json|disttrain_state"
    r"|global_step|pytorch_model_fsdp|latest$|zero_to_fp32).*"
)
"""What the Trainer, DeepSpeed, FSDP and the runtime save only in order to resume."""

Chunks = Callable[[], Iterator[bytes | bytearray]]


class NoModelError(Exception):
    """The checkpoint is intact, but has no model that can be exported. The message refers to it as "it"."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Contents:
    """The files of an export.

    Attributes:
        files: For each path, a function that yields its bytes.
        needed: The files of the checkpoint that these functions read.
        warnings: What the folder lacks.
    """

    files: Mapping[str, Chunks]
    needed: frozenset[str]
    warnings: list[str] = field(default_factory=list)


def list_contents(folder: Path, *, with_base: bool) -> Contents:
    """Return the contents of a checkpoint's export. Only its manifest, index files and export plan must exist yet."""
    checkpoint = StoredCheckpoint.open(folder)
    match checkpoint.manifest.get("framework"):
        case None:
            return _list_converted(checkpoint, with_base=with_base)
        case "Trainer":
            return _list_copied(folder, checkpoint, with_base=with_base)
        case framework:
            raise NoModelError(f"it is in the format of {framework}, which only your own class can load")


def _list_converted(checkpoint: StoredCheckpoint, *, with_base: bool) -> Contents:
    """Follow the export plan of a `Task`, or else put the whole state dict into one file."""
    stored = checkpoint.list_tensors()
    if not stored:
        raise NoModelError("its state has no module called model")
    data = checkpoint.read_static_file(PLAN_FILE)
    plan = ExportPlan() if data is None else ExportPlan.decode(data)
    weights = plan.weights or {MODEL_WEIGHTS: {name: name for name in stored}}
    files: dict[str, Chunks] = {}
    needed: set[str] = set()

    def is_wanted(path: str) -> bool:
        return with_base or plan.needs_base or not path.startswith(BASE_FOLDER)

    for path in filter(is_wanted, weights):
        if missing := sorted(set(weights[path].values()) - stored.keys()):
            raise ValueError(f"it has no tensor {missing[0]}")
        tensors = {name: stored[source] for name, source in weights[path].items()}
        files[path] = partial(_encode_safetensors, checkpoint, tensors)
        needed.update(*(tensor.files for tensor in tensors.values()))
    files |= {path: partial(_yield_bytes, plan.files[path]) for path in filter(is_wanted, plan.files)}
    warnings = plan.warnings + _check_base(files, with_base)
    return Contents(files=files, needed=frozenset(needed), warnings=warnings)


def _list_copied(folder: Path, checkpoint: StoredCheckpoint, *, with_base: bool) -> Contents:
    """Copy what the Trainer has saved with `save_pretrained`."""
    names = [name for name in checkpoint.files if not _TRAINER_STATE.fullmatch(name)]
    if not any(map(_TRAINER_WEIGHTS.fullmatch, names)):
        raise NoModelError("the Trainer has saved its weights in shards of FSDP or DeepSpeed")
    files: dict[str, Chunks] = {
        name: partial(_read_verified, folder, name, checkpoint.files[name][1]) for name in names
    }
    warning = "this is a checkpoint of the Trainer. A model that the script saves after training may differ from it"
    return Contents(files=files, needed=frozenset(names), warnings=[warning, *_check_base(files, with_base)])


def _check_base(files: Mapping[str, Chunks], with_base: bool) -> list[str]:
    if with_base and BASE_FOLDER + MODEL_WEIGHTS not in files:
        return ["no base model was exported, because the checkpoint has none that is separate from an adapter"]
    return []


def _encode_safetensors(
    checkpoint: StoredCheckpoint, tensors: Mapping[str, StoredTensor]
) -> Iterator[bytes | bytearray]:
    """Yield the header and then each tensor. Larger elements come first, so that every tensor is aligned."""
    names = sorted(tensors, key=lambda name: (-ELEMENT_BYTES[tensors[name].dtype], name))
    fields: dict[str, object] = {"__metadata__": {"format": "pt"}}
    end = 0
    for name in names:
        tensor = tensors[name]
        fields[name] = {"dtype": tensor.dtype, "shape": tensor.shape, "data_offsets": (end, end + tensor.nbytes)}
        end += tensor.nbytes
    header = json.dumps(fields, separators=(",", ":")).encode()
    header += b" " * (-len(header) % 8)
    yield len(header).to_bytes(8, "little") + header
    for name in names:
        yield checkpoint.read_tensor(tensors[name])


def _yield_bytes(data: bytes) -> Iterator[bytes]:
    yield data


def _read_verified(folder: Path, name: str, sha256: str) -> Iterator[bytes]:
    if not (folder / name).is_file():
        raise ValueError(f"{name} is missing")
    digest = hashlib.sha256()
    with (folder / name).open("rb") as file:
        while chunk := file.read(_CHUNK):
            digest.update(chunk)
            yield chunk
    if digest.hexdigest() != sha256:
        raise ValueError(f"{name} does not match its digest")
