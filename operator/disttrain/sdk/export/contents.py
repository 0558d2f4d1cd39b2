"""Decides which files an export has, and produces their bytes. Functions raise ValueError for a damaged checkpoint."""

from __future__ import annotations

import hashlib
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from disttrain.sdk.export.conversion import Conversion
from disttrain.sdk.export.loop_shards import JoinedModel, NoModelError
from disttrain.sdk.volume.destination import check_name
from disttrain_contract.checkpoint_files import MAX_HEADER_BYTES, StoredCheckpoint
from disttrain_contract.export import (
    BASE_FOLDER,
    JOINED_WEIGHTS,
    MODEL_WEIGHTS,
    TRAINER_PLAN_FILE,
    TRAINER_RANK_WEIGHTS,
    TRAINER_WEIGHTS,
    WRAPPED_MODULES,
    ExportPlan,
    find_shards,
    list_task_files,
)
from disttrain_contract.loop_shards import SHARD_INDEX

_CHUNK = 4 * 1024 * 1024
_TRAINER_STATE = re.compile(
    r"(optimizer|scheduler|scaler|rng_state|trainer_state|training_args|call\.json|disttrain_"
    r"|global_step|pytorch_model_fsdp|latest$|zero_to_).*"
)
"""The files that the Trainer, DeepSpeed, FSDP and the runtime save besides the files of `save_pretrained`."""
_WRAPPER_NAME = re.compile(rf'(?<=[".])({"|".join(WRAPPED_MODULES)})\.'.encode())

Chunks = Callable[[], Iterator[bytes | bytearray]]


@dataclass(frozen=True, slots=True, kw_only=True)
class Contents:
    """The files of an export.

    Attributes:
        files: For each path, a function that yields its bytes.
        needed: The files of the checkpoint that these functions and the conversion read.
        warnings: Messages about missing files.
        conversion: Produces one more file, if the weights are in the shards of FSDP or DeepSpeed.
    """

    files: Mapping[str, Chunks]
    needed: frozenset[str]
    warnings: list[str] = field(default_factory=list)
    conversion: Conversion | None = None

    @property
    def paths(self) -> list[str]:
        """The paths of all files of the export."""
        return sorted({*self.files, *([self.conversion.path] if self.conversion else [])})


def list_contents(folder: Path, *, with_base: bool) -> Contents:
    """Return the contents of a checkpoint's export. Only its manifest, index files and export plan must exist yet."""
    checkpoint = StoredCheckpoint.open(folder)
    match checkpoint.manifest.get("framework"):
        case None:
            return _list_converted(checkpoint, with_base=with_base)
        case "Trainer":
            return _list_copied(folder, checkpoint, with_base=with_base)
        case "Loop":
            return _list_loop_model(folder, checkpoint, with_base=with_base)
        case framework:
            raise NoModelError(f"it is in the format of {framework}, which only your own class can load")


def _list_converted(checkpoint: StoredCheckpoint, *, with_base: bool) -> Contents:
    """Follow the export plan of a `Task`, or else put the whole state dict into one file."""
    exported, warnings = list_task_files(checkpoint, with_base=with_base)
    if not exported:
        raise NoModelError("its state has no module called model")
    files = {path: file.read for path, file in exported.items()}
    needed = frozenset(name for file in exported.values() for name in file.sources)
    return Contents(files=files, needed=needed, warnings=warnings + _check_base(files, with_base))


def _list_copied(folder: Path, checkpoint: StoredCheckpoint, *, with_base: bool) -> Contents:
    """Copy the Trainer's files of `save_pretrained`, and follow the export plan if they lack the weights."""
    copied = {name: name for name in checkpoint.files if not _TRAINER_STATE.fullmatch(name)}
    files: dict[str, Chunks] = {}
    needed: set[str] = set()
    conversion = None
    if shards := find_shards({name: size for name, (size, _) in checkpoint.files.items()}):
        plan = _read_trainer_plan(folder, checkpoint)
        (weights,) = plan.weights
        files = {path: partial(_yield_bytes, data) for path, data in plan.files.items()}
        copied.pop(weights, None)
        if JOINED_WEIGHTS in checkpoint.files:
            copied[weights] = JOINED_WEIGHTS
        else:
            conversion = Conversion(folder / shards, weights)
            needed = {name for name in checkpoint.files if name.startswith(f"{shards}/")}
    elif not any(map(TRAINER_WEIGHTS.fullmatch, copied)):
        if TRAINER_RANK_WEIGHTS.format(0) in checkpoint.files:
            raise NoModelError("it has only each rank's shard. Export the checkpoint from the end of training instead")
        raise NoModelError("the Trainer has saved its weights in an unknown format")
    files |= {
        path: partial(_read_verified, folder, name, checkpoint.files[name].sha256) for path, name in copied.items()
    }
    for path in copied:
        if path.endswith(".safetensors"):
            files[path] = partial(_unwrap_header, files[path])
        elif path.endswith(".safetensors.index.json"):
            files[path] = partial(_unwrap_index, files[path])
    warning = (
        "this is a checkpoint of the Trainer. A model that the script saves after training may differ from it, as with "
        "load_best_model_at_end. Use disttrain cp for that one"
    )
    warnings = [warning, *_check_base(files, with_base)]
    return Contents(
        files=files, needed=frozenset({*needed, *copied.values()}), warnings=warnings, conversion=conversion
    )


def _list_loop_model(folder: Path, checkpoint: StoredCheckpoint, *, with_base: bool) -> Contents:
    """Copy or join the weights of a resumable loop. Its other files are the state of the training."""
    files: dict[str, Chunks]
    if SHARD_INDEX.format(0) in checkpoint.files:
        model = JoinedModel(folder, checkpoint)
        files, needed, warnings = {MODEL_WEIGHTS: model.encode}, model.files, model.warnings
    elif MODEL_WEIGHTS in checkpoint.files:
        files = {MODEL_WEIGHTS: partial(_read_verified, folder, MODEL_WEIGHTS, checkpoint.files[MODEL_WEIGHTS].sha256)}
        needed, warnings = frozenset(files), []
    else:
        raise NoModelError(
            f"it has neither {MODEL_WEIGHTS} nor shards that can be joined. Let the script save the model"
        )
    warning = (
        "this is a checkpoint of the script's loop. A model that the script saves itself may differ from it, as an "
        "average of the weights does. Use disttrain cp for that one"
    )
    return Contents(files=files, needed=needed, warnings=[warning, *warnings, *_check_base(files, with_base)])


def _read_trainer_plan(folder: Path, checkpoint: StoredCheckpoint) -> ExportPlan:
    plan = ExportPlan(warnings=[f"it has no {TRAINER_PLAN_FILE}"])
    if TRAINER_PLAN_FILE in checkpoint.files:
        checkpoint.verify([TRAINER_PLAN_FILE])
        plan = ExportPlan.decode((folder / TRAINER_PLAN_FILE).read_bytes())
    if not plan.weights:
        raise NoModelError(
            f"its shards of FSDP or DeepSpeed cannot be joined ({'; '.join(plan.warnings)}). The Trainer saves a whole "
            "model with FSDP's FULL_STATE_DICT or DeepSpeed's stage3_gather_16bit_weights_on_model_save"
        )
    return plan


def verify_files(folder: Path, names: frozenset[str]) -> None:
    """Compare files of a checkpoint, including files in subdirectories, with its manifest."""
    files = StoredCheckpoint.open(folder).files
    for name in names:
        check_name(name)
        for _ in _read_verified(folder, name, files[name].sha256):
            pass


def _check_base(files: Mapping[str, Chunks], with_base: bool) -> list[str]:
    if with_base and BASE_FOLDER + MODEL_WEIGHTS not in files:
        return ["no base model was exported, because the checkpoint has none that is separate from an adapter"]
    return []


def _unwrap_header(read: Chunks) -> Iterator[bytes | bytearray]:
    """Yield a safetensors file without the names of wrappers, which `save_pretrained` keeps for compiled layers."""
    chunks = read()
    start = bytearray(next(chunks, b""))
    end = 8 + min(int.from_bytes(start[:8], "little"), MAX_HEADER_BYTES)
    while len(start) < end and (chunk := next(chunks, b"")):
        start += chunk
    header = bytes(start[8:end])
    start[8:end] = _WRAPPER_NAME.sub(b"", header).ljust(len(header))  # The format allows trailing spaces.
    yield start
    yield from chunks


def _unwrap_index(read: Chunks) -> Iterator[bytes]:
    yield _WRAPPER_NAME.sub(b"", b"".join(read()))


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
