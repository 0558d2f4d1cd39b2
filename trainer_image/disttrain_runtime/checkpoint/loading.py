"""Passes a checkpoint that rank zero has verified to all ranks, on behalf of `Checkpointer`.

With a single verifier, the volume is hashed once, and ranks cannot reach different conclusions.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Protocol

from disttrain_contract.checkpoint_files import (
    FROZEN_PREFIX,
    name_digests_file,
    name_frozen_file,
    parse_tensor_file_name,
)
from disttrain_contract.decode import build
from disttrain_contract.messages import Restore
from disttrain_runtime.checkpoint.buffers import Constants, SnapshotBuffers
from disttrain_runtime.checkpoint.lazy import read_tensors
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, FrozenFileError
from disttrain_runtime.checkpoint.pod_transfer import PodTransfer
from disttrain_runtime.checkpoint.restore import (
    VerifiedCheckpoint,
    assemble,
    assemble_lazily,
    parse_digests,
    verify,
    verify_lazily,
)
from disttrain_runtime.checkpoint.search import SearchResult
from disttrain_runtime.checkpoint.sharing import repair_shared_files
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import broadcast_state
from disttrain_runtime.serialization.frozen import FrozenTensors, select_equal

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Restored:
    """The state that training starts from, and the report about it."""

    message: Restore
    state: dict[str, Any] | None = None
    is_repairable: bool = False
    """Whether there is no state, but a checkpoint was skipped only because of its frozen parameters."""


class Loader(Protocol):
    """How the ranks get the contents of a checkpoint that rank zero has verified."""

    def verify(self, path: Path, step: int, expected: ExpectedCheckpoint) -> VerifiedCheckpoint:
        """Verify a checkpoint on rank zero. Raises RejectedError."""

    def load(self, step: int, files: Iterable[tuple[str, bytes]], sizes: Mapping[str, int]) -> dict[str, Any]:
        """Return the state from the `files` of the verified checkpoint and the sizes in its manifest. Collective."""


@dataclass(frozen=True, slots=True)
class BroadcastLoader:
    """Gives every rank the full state. Frozen parameters are neither read nor sent if the ranks already have them."""

    group: Group
    frozen: FrozenTensors

    def verify(self, path: Path, step: int, expected: ExpectedCheckpoint) -> VerifiedCheckpoint:
        return verify(path, step, expected, self.frozen)

    def load(self, step: int, files: Iterable[tuple[str, bytes]], sizes: Mapping[str, int]) -> dict[str, Any]:
        received = dict(files)
        frozen = [name for name in sizes if name.startswith(FROZEN_PREFIX)]
        if self.group.is_rank_zero and any(
            name in received and name in map(name_frozen_file, self.frozen) for name in frozen
        ):
            logger.warning("The model's frozen parameters differ from those of the checkpoint, which replace them.")
        unread = [key for name in frozen if name not in received and (key := parse_tensor_file_name(name))]
        reused: Mapping[str, Any] = {}
        if unread:  # Rank zero has found them in its own model.
            digests = {key: parse_digests(received, key) for key in unread}
            if self.group.is_rank_zero:
                reused = {key: {name: self.frozen[key][name] for name in digests[key]} for key in unread}
            else:
                reused = {key: select_equal(self.frozen.get(key, {}), digests[key]) for key in unread}
            if self.group.all_reduce_max([any(tensors is None for tensors in reused.values())])[0]:
                reused = broadcast_state(reused, self.group, 0)
        return assemble(((name, received.pop(name)) for name in list(received)), reused)


@dataclass(frozen=True, slots=True)
class LazyLoader:
    """Gives every rank a state whose tensors with dimensions are `LazyTensor` objects in the checkpoint's files."""

    volume: Volume
    transfer: PodTransfer | None = None

    def verify(self, path: Path, step: int, expected: ExpectedCheckpoint) -> VerifiedCheckpoint:
        return verify_lazily(path, step, expected)

    def load(self, step: int, files: Iterable[tuple[str, bytes]], sizes: Mapping[str, int]) -> dict[str, Any]:
        received = list(files)
        path = self.transfer.broadcast(self.volume.path(step)) if self.transfer is not None else self.volume.path(step)
        return dict(read_tensors(assemble_lazily(path, received, sizes), only_scalars=True))


def broadcast_checkpoint(result: SearchResult, message: Restore, group: Group, loader: Loader) -> Restored:
    """Give all ranks exactly the verified bytes of rank zero's `result`, and its `message`. Collective."""
    verified = result.verified
    header: dict[str, Any] = {"message": asdict(message), "is_repairable": bool(result.list_reasons(FrozenFileError))}
    if verified is not None:
        header["files"] = list(verified.files)
        header["sizes"] = {entry.name: entry.bytes for entry in verified.manifest.files}
    header = json.loads(group.broadcast_bytes(json.dumps(header).encode()))
    message = build(Restore, header["message"])
    if "files" not in header:
        return Restored(message, is_repairable=header["is_repairable"])
    files = ((name, group.broadcast_bytes(verified.files[name] if verified else None)) for name in header["files"])
    return Restored(message, loader.load(message.step, files, header["sizes"]))


def repair(volume: Volume, state: Mapping[str, Any], constants: Constants) -> None:
    """Replace the damaged shared files of checkpoints by this rank's own, where those have the original contents."""
    frozen = {}
    for key, tensors in constants.frozen.items():
        with suppress(OSError, ValueError, TypeError):  # The newest checkpoint says which of them the file has.
            digests = sorted(volume.checkpoints.glob(f"step-*/{name_digests_file(key)}"))
            for path in digests[-1:] if key in state else ():
                frozen[key] = {name: tensors[name] for name in json.loads(path.read_bytes()) if name in tensors}
    buffers = SnapshotBuffers()
    capture = buffers.capture({key: state[key] for key in frozen}, constants=replace(constants, frozen=frozen))
    repair_shared_files(volume, capture.finish())
    buffers.release()
