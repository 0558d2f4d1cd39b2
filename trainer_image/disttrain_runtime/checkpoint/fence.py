"""Who may commit. A new incarnation claims the job's directory; from then on no older one can commit there.

The claim and every commit hold the same lock, so there is no moment between the check and the rename. The number
decides who may claim. Who may commit is decided by a mark of the claimant, new for every process that leads: a rank
that survives a re-forming claims the next incarnation while a save of the last one is still being written, and that
save stays good, while nobody else can ever pass for it.
"""

from __future__ import annotations

import errno
import fcntl
import json
import os
import uuid
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path

from disttrain_contract.paths import FENCE
from disttrain_runtime.checkpoint.durable import replace_file
from disttrain_runtime.errors import FencedError

LOCK = "fence.lock"
"""A file of its own: the fence is replaced as a whole, and a lock does not follow a replaced file."""


@dataclass(frozen=True, slots=True)
class FenceHolder:
    """A group in its time."""

    job_uid: str
    incarnation: int


def may_claim(present: FenceHolder | None, claimant: FenceHolder) -> bool:
    """A job deleted and made again has another uid and takes over; within one job the number decides."""
    return present is None or present.job_uid != claimant.job_uid or present.incarnation <= claimant.incarnation


def make_fenced_error(holder: FenceHolder, present: FenceHolder | None) -> FencedError:
    """What this holder hears when another one has taken over."""
    owner = f"incarnation {present.incarnation} of job uid {present.job_uid}" if present else "nobody"
    ours = present if present is not None and present.job_uid == holder.job_uid else None
    return FencedError(
        f"incarnation {holder.incarnation} of job uid {holder.job_uid} was overtaken: "
        f"the checkpoint directory now belongs to {owner}",
        fenced_by=ours.incarnation if ours is not None else None,
    )


WRITER_LOCK = "writer.lock"
"""Of who leads, while it writes: a second copy of the same state beside it (see `lazy_claim`) would make both late. Not the fence's lock, which every
commit needs."""


@contextmanager
def file_lock(path: Path, mode: int = 0o644, *, wait: bool = True) -> Iterator[None]:
    """While inside, nobody else is, in any process. The end of this one gives the lock back, too. Raises BlockingIOError if it shall not wait."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, mode)
    try:
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | (0 if wait else fcntl.LOCK_NB))
        except PermissionError as error:  # SMB's word for a lock that somebody has
            raise BlockingIOError(errno.EAGAIN, error.strerror) from error
        try:
            yield
        finally:
            # Closing is not enough: a loader that was forked meanwhile has the same file open, and the lock with it.
            fcntl.flock(fd, fcntl.LOCK_UN)
    finally:
        os.close(fd)


class Fence:
    """The fence of one job directory, from the point of view of one holder."""

    def __init__(
        self, job_dir: Path, holder: FenceHolder, claimant: str | None = None, *, lazy_claim: bool = False
    ) -> None:
        """`lazy_claim`: to a holder of the same job. A disk that is full or read-only now is no reason to end who leads next: its claim is made by
        the first of its writes that can be made."""
        self._path, self._lock, self.holder = job_dir / FENCE, job_dir / LOCK, holder
        self.claimant, self.lazy_claim = claimant or uuid.uuid4().hex, lazy_claim

    def with_holder(self, holder: FenceHolder) -> Fence:
        """The same claimant's fence for a later incarnation."""
        return Fence(self._path.parent, holder, self.claimant, lazy_claim=self.lazy_claim)

    def adopt_claim(self) -> Fence:
        """With the mark of the last claim, for a rank of the same job that never claimed: it may commit as long as whoever did.

        Raises FencedError when that is a newer incarnation's, or another job's.
        """
        present, claimant = self._read()
        if present is None or present.job_uid != self.holder.job_uid or not may_claim(present, self.holder):
            raise make_fenced_error(self.holder, present)
        return Fence(self._path.parent, self.holder, claimant)

    def claim(self, *, allow_takeover: bool = True) -> None:
        """Become the holder. Always writes, so it also proves that the volume can be written. `allow_takeover`: this job may take over from another one.

        Raises FencedError when a newer incarnation holds it, OSError when the volume cannot be used.
        """
        with file_lock(self._lock):
            present, _ = self._read()
            if not (may_claim(present, self.holder) if allow_takeover else self._continues(present)):
                raise make_fenced_error(self.holder, present)
            self._write()

    @contextmanager
    def locked(self, *, claims: bool = True) -> Iterator[None]:
        """While inside, nobody can claim. Raises FencedError when somebody has. `claims`: an lazy_claim makes its claim, if that is still to be made."""
        with file_lock(self._lock):
            present, claimant = self._read()
            if claimant != self.claimant:
                if not (self.lazy_claim and self._continues(present)):
                    raise make_fenced_error(self.holder, present)
                if claims:
                    self._write()
            yield

    def _continues(self, present: FenceHolder | None) -> bool:
        """Whether nobody but an older incarnation of this very job is there."""
        return present is None or (present.job_uid == self.holder.job_uid and may_claim(present, self.holder))

    def _write(self) -> None:
        replace_file(self._path, json.dumps(asdict(self.holder) | {"claimant": self.claimant}).encode())

    def _read(self) -> tuple[FenceHolder | None, str | None]:
        """Nobody when there is none, or none that can be read: a claim then writes it anew, a commit is refused."""
        return _read_fence(self._path)


def read_holder(job_dir: Path) -> FenceHolder | None:
    """Return who claimed the directory last, without taking the lock. Raises OSError."""
    return _read_fence(job_dir / FENCE)[0]


def _read_fence(path: Path) -> tuple[FenceHolder | None, str | None]:
    try:
        raw = json.loads(path.read_bytes())
        return FenceHolder(str(raw["job_uid"]), int(raw["incarnation"])), raw.get("claimant")
    except (FileNotFoundError, ValueError, KeyError, TypeError, AttributeError, OverflowError, RecursionError):
        return None, None
