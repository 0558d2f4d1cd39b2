"""Fencing: once an incarnation has claimed a job's directory, older incarnations can no longer commit to it.

Claims and commits take the same file lock, so nothing can happen between a commit's check and its rename. The
incarnation number decides who may claim. A random claimant token, unique to the claiming process, decides who may
commit. The mirror process acts for the claimant by using its token. The parts of a snapshot come from many pods and
replace nothing, so for them the incarnation decides. The *holder* of a fence is the incarnation that claimed it last.
"""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from disttrain_contract.formats import encode_versioned, parse_versioned
from disttrain_contract.paths import FENCE
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.errors import FencedError
from disttrain_runtime.system.durable import replace_file

LOCK = "fence.lock"
"""A separate file, because fence.json is replaced by a rename and a lock would stay with the old inode."""


@dataclass(frozen=True, slots=True)
class FenceHolder:
    """Identifies one incarnation of one job."""

    job_uid: str
    incarnation: int


def may_claim(current: FenceHolder | None, claimant: FenceHolder) -> bool:
    """Return whether `claimant` may replace `current`.

    Within a job, the incarnation must not be older. A job that was deleted and recreated has a new UID and always may.
    """
    return current is None or current.job_uid != claimant.job_uid or current.incarnation <= claimant.incarnation


def make_fenced_error(holder: FenceHolder, current: FenceHolder | None) -> FencedError:
    """Return the error for a `holder` that has lost the fence to `current`."""
    owner = f"start {current.incarnation} of job uid {current.job_uid}" if current else "nobody"
    same_job = current if current is not None and current.job_uid == holder.job_uid else None
    return FencedError(
        f"start {holder.incarnation} of job uid {holder.job_uid} was overtaken: "
        f"the checkpoint directory now belongs to {owner}",
        fenced_by=same_job.incarnation if same_job is not None else None,
    )


class Fence:
    """One process's view of the fence of a job's directory."""

    def __init__(
        self, job_dir: Path, holder: FenceHolder, claimant: str | None = None, *, lazy_claim: bool = False
    ) -> None:
        """Create a view without touching the volume.

        Args:
            job_dir: The job's directory.
            holder: The job and incarnation of this process.
            claimant: The token of an existing claim. By default a new one is generated.
            lazy_claim: Take over from an older incarnation of the same job on the first write that succeeds. This lets
                a new rank 0 keep training while the volume is full or read-only.
        """
        self.job_dir = job_dir
        self._path = job_dir / FENCE
        self._lock = job_dir / LOCK
        self.holder = holder
        self.claimant = claimant or uuid.uuid4().hex
        self.lazy_claim = lazy_claim

    def claim(self, *, allow_takeover: bool = True) -> None:
        """Become the holder of the fence. This always writes, so it also proves that the volume is writable.

        Args:
            allow_takeover: Whether the claim may replace the claim of another job.

        Raises:
            FencedError: The current holder cannot be replaced.
            OSError: The volume cannot be used.
        """
        with file_lock(self._lock):
            current, _ = self._read()
            if not (may_claim(current, self.holder) if allow_takeover else self._is_successor_of(current)):
                raise make_fenced_error(self.holder, current)
            self._write()

    @contextmanager
    def locked(self, *, write_claim: bool = True) -> Iterator[None]:
        """Verify that this process holds the fence, and block other claims for the duration of the block.

        Args:
            write_claim: Whether to write a pending lazy claim. Pass False to free space on a full volume.

        Raises:
            FencedError: Another process has claimed the fence.
        """
        with file_lock(self._lock):
            current, claimant = self._read()
            if claimant != self.claimant:
                if not (self.lazy_claim and self._is_successor_of(current)):
                    raise make_fenced_error(self.holder, current)
                if write_claim:
                    self._write()
            yield

    @contextmanager
    def locked_as_member(self) -> Iterator[None]:
        """Block claims for the duration of the block, in a process that never claims.

        Raises:
            FencedError: The claim is missing or belongs to a newer incarnation or another job.
        """
        with file_lock(self._lock):
            current, _ = self._read()
            if current is None or not self._is_successor_of(current):
                raise make_fenced_error(self.holder, current)
            yield

    def _is_successor_of(self, current: FenceHolder | None) -> bool:
        """Return whether the fence is unclaimed or held by the same or an older incarnation of this job."""
        return current is None or (current.job_uid == self.holder.job_uid and may_claim(current, self.holder))

    def _write(self) -> None:
        replace_file(self._path, encode_versioned(asdict(self.holder) | {"claimant": self.claimant}))

    def _read(self) -> tuple[FenceHolder | None, str | None]:
        """Return the holder and token, or (None, None) if the file is missing or damaged. Commits then fail."""
        return _read_fence(self._path)


def read_holder(job_dir: Path) -> FenceHolder | None:
    """Return who claimed the directory last, without taking the lock. Raises OSError."""
    return _read_fence(job_dir / FENCE)[0]


def _read_fence(path: Path) -> tuple[FenceHolder | None, str | None]:
    try:
        raw = parse_versioned(path.read_bytes())
        return FenceHolder(str(raw["job_uid"]), int(raw["incarnation"])), raw.get("claimant")
    except (FileNotFoundError, ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError):
        return None, None
