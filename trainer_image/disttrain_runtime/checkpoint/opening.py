"""How an incarnation takes over a job's checkpoints, on behalf of `Checkpointer`.

Rank zero claims the directory, applies the resume policy, finds the latest valid checkpoint on the volume or in remote
storage, and passes it to all ranks through a `Loader`.
"""

from __future__ import annotations

import json
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Protocol

from disttrain_contract.checkpoint_files import (
    FROZEN_PREFIX,
    name_digests_file,
    name_frozen_file,
    parse_tensor_file_name,
)
from disttrain_contract.messages import Restore
from disttrain_runtime.checkpoint.buffers import Constants, SnapshotBuffers
from disttrain_runtime.checkpoint.fence import Fence, FenceHolder
from disttrain_runtime.checkpoint.lazy import read_tensors
from disttrain_runtime.checkpoint.manifest import ExpectedCheckpoint, FrozenFileError, RejectedError, UnreadableError
from disttrain_runtime.checkpoint.previous_run import (
    archive_previous_run,
    check_previous_run,
    finish_archives,
    write_record,
)
from disttrain_runtime.checkpoint.read_back import mark_verified
from disttrain_runtime.checkpoint.remote.mirror_main import FENCED, RUN_CHANGED
from disttrain_runtime.checkpoint.remote.mirror_request import MirrorResponse
from disttrain_runtime.checkpoint.restore import (
    SearchResult,
    VerifiedCheckpoint,
    Verify,
    assemble,
    assemble_lazily,
    find_latest,
    parse_digests,
    verify,
    verify_lazily,
)
from disttrain_runtime.checkpoint.sharing import repair_shared_files
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.checkpoint.writer import describe_os_error
from disttrain_runtime.distributed.group import Group
from disttrain_runtime.distributed.state_transfer import broadcast_state
from disttrain_runtime.errors import FencedError, ForeignCheckpointError, RunChangedError, StorageError
from disttrain_runtime.run_record import Action, RunRecord
from disttrain_runtime.serialization.frozen import FrozenTensors, select_equal
from disttrain_runtime.system.wording import name_storage

logger = logging.getLogger(__name__)

Fetch = Callable[[Collection[str]], MirrorResponse]
"""Downloads the latest valid remote checkpoint to the volume, except for the given names, which were rejected."""
MAX_LISTED_REASONS = 10
"""The most skipped checkpoints that are listed individually."""


@dataclass(frozen=True, slots=True)
class Restored:
    """The state that training starts from, and the report about it."""

    message: Restore
    state: dict[str, Any] | None = None
    rejected: frozenset[int] = frozenset()
    """Steps whose checkpoints did not verify. Known to rank 0 only."""
    job_uid: str | None = None
    """The UID of the job that wrote the checkpoint. Known to rank 0 only."""
    is_repairable: bool = False
    """Whether there is no state, but a checkpoint was skipped only because of its frozen parameters."""


def open_volume(job_dir: Path, holder: FenceHolder) -> tuple[Volume, Fence]:
    """Claim the directory for rank zero, so that no older incarnation can commit.

    Raises:
        StorageError: Nothing could be saved there. Failing now is better than training unprotected for hours.
    """
    volume, fence = Volume(job_dir), Fence(job_dir, holder)
    try:
        volume.create()
        fence.claim()
        with fence.locked():
            volume.recover_replaced()
            volume.check_rename_support()
    except OSError as error:
        raise StorageError(f"training was not started, because {describe_os_error(error, volume)}") from error
    return volume, fence


def open_run(job_dir: Path, holder: FenceHolder, run: RunRecord, policy: str) -> tuple[Volume, Fence, Path | None]:
    """Apply the resume policy and take over the directory, as `open_volume` does.

    Returns:
        The volume, its fence, and the directory that the previous run was moved to, if it was.

    Raises:
        RunChangedError: The checkpoints are from a different run. Nothing has been written.
        StorageError: The volume cannot be used.
    """
    with convert_os_errors(Volume(job_dir)):
        action = check_previous_run(job_dir, run, policy)
        volume, fence = open_volume(job_dir, holder)
        finish_archives(job_dir, fence)
        return volume, fence, archive_previous_run(volume, fence, run) if action is Action.ARCHIVE else None


def record_run(volume: Volume, fence: Fence, run: RunRecord) -> None:
    """Make this job's run the owner of the checkpoints. Raises StorageError, FencedError."""
    with convert_os_errors(volume):
        write_record(volume.job_dir, fence, run)


@contextmanager
def convert_os_errors(volume: Volume) -> Iterator[None]:
    """Turn an OSError before training into a StorageError that explains it."""
    try:
        yield
    except OSError as error:
        raise StorageError(f"training was not started, because {describe_os_error(error, volume)}") from error


def inherit_volume(job_dir: Path, holder: FenceHolder) -> tuple[Volume, Fence]:
    """Return the volume and its fence for a new rank zero that has its state from survivors.

    The volume is not touched yet, because a full or hanging disk is no reason to lose that state. The next save reports
    any problem.
    """
    return Volume(job_dir), Fence(job_dir, holder, lazy_claim=True)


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
    """Gives every rank a state whose tensors with dimensions are `LazyTensor` objects on the shared volume."""

    volume: Volume

    def verify(self, path: Path, step: int, expected: ExpectedCheckpoint) -> VerifiedCheckpoint:
        return verify_lazily(path, step, expected)

    def load(self, step: int, files: Iterable[tuple[str, bytes]], sizes: Mapping[str, int]) -> dict[str, Any]:
        return dict(read_tensors(assemble_lazily(self.volume.path(step), list(files), sizes), only_scalars=True))


def restore(
    volume: Volume | None,
    expected: ExpectedCheckpoint,
    group: Group,
    loader: Loader,
    fetch: Fetch | None = None,
    on_accept: Callable[[], None] = lambda: None,
) -> Restored:
    """Find and verify a checkpoint on rank zero, and give all ranks exactly the verified bytes. Collective.

    With a single verifier, the volume is hashed once, and ranks cannot reach different conclusions.

    Args:
        volume: The volume on rank zero, and None elsewhere.
        expected: What the checkpoint must match.
        group: The process group.
        loader: Verifies and loads the contents.
        fetch: Used if the volume has no valid checkpoint.
        on_accept: Called when the search has succeeded, before any rank has the state.
    """
    result = search(volume, expected, fetch, loader.verify) if volume is not None else SearchResult(None)
    on_accept()
    verified = result.verified
    header: dict[str, Any] = {"skipped": truncate_reasons(result.skipped), "source": result.source}
    header["is_repairable"] = result.is_repairable
    if volume is not None and verified is not None:
        mark_verified(volume.path(verified.manifest.step))
        header |= {"step": verified.manifest.step, "digest": verified.digest, "files": list(verified.files)}
        header["sizes"] = {entry.name: entry.bytes for entry in verified.manifest.files}
    header = json.loads(group.broadcast_bytes(json.dumps(header).encode()))
    skipped = tuple(header["skipped"])
    if "step" not in header:
        message = Restore(step=0, source="none", skipped=skipped)
        return Restored(message, None, result.rejected, is_repairable=header["is_repairable"])
    files = ((name, group.broadcast_bytes(verified.files[name] if verified else None)) for name in header["files"])
    message = Restore(step=header["step"], source=header["source"], digest=header["digest"], skipped=skipped)
    state = loader.load(header["step"], files, header["sizes"])
    return Restored(message, state, result.rejected, verified.manifest.job_uid if verified else None)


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


def truncate_reasons(reasons: tuple[str, ...]) -> tuple[str, ...]:
    """Keep the first reasons, which are about the latest checkpoints, because a message to the agent is limited."""
    more = len(reasons) - MAX_LISTED_REASONS
    return (*reasons[:MAX_LISTED_REASONS], f"and {more} older ones") if more > 0 else reasons


def search(
    volume: Volume, expected: ExpectedCheckpoint, fetch: Fetch | None = None, verify: Verify = verify
) -> SearchResult:
    """Return the latest valid checkpoint on the volume, or else in remote storage.

    The errors keep a start at step 0 from eventually deleting checkpoints that may still be wanted.

    Raises:
        ForeignCheckpointError: There are intact checkpoints, but only of another task.
        StorageError: The only candidates cannot be read at the moment.
    """
    try:
        result = find_latest(volume, expected, verify)
    except OSError as error:
        raise StorageError(f"training was not started, because {describe_os_error(error, volume)}") from error
    if result.verified is None and result.foreign:
        raise ForeignCheckpointError(
            "the volume holds checkpoints that this task cannot continue "
            f"({'; '.join(truncate_reasons(result.foreign))}). "
            "Undo the change, give the job another name, set spec.checkpoint.resume to Never, or remove "
            f"{volume.checkpoints}"
        )
    if result.verified is None and fetch is not None:
        result = _search_remote(volume, expected, result, fetch, verify)
    if result.verified is None and result.unreadable:
        raise make_unreadable_error(result.unreadable, volume)
    return result


def make_unreadable_error(reasons: tuple[str, ...], volume: Volume) -> StorageError:
    """Return the error for a search whose only candidates cannot be read at the moment."""
    return StorageError(
        f"training was not started, because checkpoints cannot be read now ({'; '.join(truncate_reasons(reasons))}). "
        f"Check {name_storage()} and the memory limit, or remove the lost checkpoints from "
        f"{volume.checkpoints}"
    )


def check_fetch_response(response: MirrorResponse) -> None:
    """Raise FencedError, RunChangedError or StorageError if a download from remote storage has failed."""
    if response.reason == FENCED:
        raise FencedError(response.message)
    if response.reason == RUN_CHANGED:
        raise RunChangedError(response.message)
    if response.reason:
        raise StorageError(
            "training was not started, because the volume holds no valid checkpoint and remote storage cannot be "
            f"reached: {response.message}"
        )


def _search_remote(
    volume: Volume, expected: ExpectedCheckpoint, result: SearchResult, fetch: Fetch, verify: Verify
) -> SearchResult:
    """Search remote storage. If it is unreachable the job does not start, because it may hold a checkpoint."""
    skipped, unreadable, rejected_names = list(result.skipped), list(result.unreadable), set[str]()
    while True:
        response = fetch(rejected_names)
        check_fetch_response(response)
        skipped += response.skipped
        if not response.name and response.foreign:
            raise ForeignCheckpointError(
                "checkpoint.remote holds checkpoints that this task cannot continue "
                f"({'; '.join(truncate_reasons(response.foreign))}). Undo the change, give the job another name, set "
                "spec.checkpoint.resume to Never, or remove them"
            )
        if not response.name:
            return replace(result, skipped=tuple(skipped), unreadable=tuple(unreadable))
        try:
            verified = verify(volume.path(response.step), response.step, expected)
        except RejectedError as error:
            skipped.append(f"remote step {response.step}: {error}")
            rejected_names.add(response.name)
            result = replace(result, is_repairable=result.is_repairable or isinstance(error, FrozenFileError))
            if isinstance(error, UnreadableError):
                unreadable.append(skipped[-1])
        else:
            return SearchResult(verified, tuple(skipped), result.rejected - {response.step}, source="remote")
