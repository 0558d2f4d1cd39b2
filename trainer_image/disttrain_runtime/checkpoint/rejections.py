"""`Rejections`: the intact states on the volume that a job does not load again.

A job skips a checkpoint that it has failed to restore, a stored snapshot that has led to no new step, and a state that
it has given up as incomplete. The first two are recorded in files, because a failed load ends the process.
`CheckpointStore` asks this module about each state that it finds.
"""

from __future__ import annotations

import hashlib
import json
from contextlib import suppress
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.rollback import Rollback, identify_call
from disttrain_contract.state_source import StateSource
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.checkpoint.manifest import (
    ExpectedCheckpoint,
    LoadFailedError,
    Manifest,
    RejectedError,
    VerifiedCheckpoint,
)
from disttrain_runtime.checkpoint.rollback import IncompleteError
from disttrain_runtime.checkpoint.search import Verify, make_inexact_error
from disttrain_runtime.checkpoint.volume import CheckpointReader, Volume
from disttrain_runtime.config import JobIdentity, WorkerConfig
from disttrain_runtime.system.durable import replace_file, sync_directory
from disttrain_runtime.system.redaction import redact_message

REJECTIONS = "rejected"
"""The directory with one file for each checkpoint that a job has failed to restore. The file holds the reason."""
_MAX_REASON_CHARS = 480
"""Failure messages are truncated at 1000 characters, and the advice at their end must survive."""
_MAX_CAUSE_CHARS = 100
"""The report lists the cause once for each skipped checkpoint."""
MAX_SNAPSHOT_LOADS = 2
"""How often a stored snapshot is loaded without a new step. The operator ends a job after the third equal error."""


class Rejections:
    """One rank's view of the states that its job skips. Nothing here is collective.

    Attributes:
        rollback: The decision to go back, once `check_rollback` has refused a state because of it.
    """

    def __init__(self, config: WorkerConfig) -> None:
        self._config = config
        self._identity = config.identity
        self._snapshot_loads: Path | None = None
        self.rollback: Rollback | None = None

    @property
    def _directory(self) -> Path:
        assert self._config.job_dir is not None
        return Volume(self._config.job_dir).checkpoints / REJECTIONS

    def join(self, identity: JobIdentity) -> None:
        """Attach to a new process group."""
        self._identity = identity

    def reject(self, digest: str, reason: str) -> None:
        """Make this job skip a checkpoint that it has failed to restore. Any rank may call this before it exits.

        The checkpoint itself stays as it is, because corrected code may be able to load it.

        Args:
            digest: The digest of its manifest, which also identifies its copy in remote storage. It is empty for a
                checkpoint that the script has chosen.
            reason: A description of the failure.

        Raises:
            InexactRecoveryError: A restart would load the same checkpoint again.
        """
        reason = redact_message(reason)[:_MAX_REASON_CHARS]
        if not digest:
            raise make_inexact_error(f"the checkpoint that the script names cannot be restored: {reason}")
        path = self._locate(digest)
        try:
            path.parent.mkdir(exist_ok=True)
            sync_directory(path.parent.parent)
            with file_lock(path.with_name("lock")):
                replace_file(path, reason.encode())
        except OSError as error:
            problem = f"the checkpoint can be neither restored nor marked as rejected ({error.strerror}): {reason}"
            raise make_inexact_error(problem) from None

    def verify(
        self, volume: Volume, verify: Verify, path: Path, step: int, expected: ExpectedCheckpoint
    ) -> VerifiedCheckpoint:
        """Return the result of `verify`. Raises RejectedError for a checkpoint that this job skips."""
        if self._identity.rules.rollbacks:
            with CheckpointReader(path) as reader:
                self.check_rollback(volume, reader.read_manifest()[0])
        if self._directory.exists():
            with CheckpointReader(path) as reader:
                rejection = self._locate(reader.read_manifest()[1])
            if rejection.exists():
                raise LoadFailedError(f"it was rejected after loading: {rejection.read_text(errors='replace')}")
        return verify(path, step, expected)

    def check_rollback(self, volume: Volume, manifest: Manifest) -> None:
        """Raise IncompleteError if the job has given up this state."""
        call = identify_call(self._config.run.stage, paths.parse_call_number(volume.call))
        rollback = self._identity.rules.find_rollback(call)
        incarnation = manifest.incarnation if manifest.job_uid == self._identity.job_uid else 0
        if rollback is not None and rollback.rejects(manifest.step, incarnation):
            self.rollback = rollback
            raise IncompleteError(f"it lacks {rollback.cause[:_MAX_CAUSE_CHARS]}")

    def count_load(self, snapshot: Path) -> None:
        """Record a load before it begins, because it may end the process. Raises RejectedError after too many."""
        path = snapshot / self._locate("").name
        source = self._identity.source
        with path.open("ab") as file:  # Its size is the count, which needs no room on a full volume.
            # A load that has failed once gets its second attempt. Without one, the operator has other reasons.
            count = file.tell() or (MAX_SNAPSHOT_LOADS if source.drops_snapshot else 0)
            file.truncate(count + 1)
        if count >= MAX_SNAPSHOT_LOADS + (source is StateSource.INCOMPLETE):
            raise RejectedError("the ranks made no new step from it")
        self._snapshot_loads = path

    def confirm_snapshot(self) -> None:
        """Record that the last counted load has led to a new step, so that its snapshot can be loaded again."""
        path, self._snapshot_loads = self._snapshot_loads, None
        if path is not None:
            with suppress(OSError):
                path.unlink()

    def _locate(self, digest: str) -> Path:
        # A new job, an update, or a job that was edited while it was suspended may have corrected code and tries again.
        run = self._identity.describe_run(self._config.run)
        job = self._identity.code_id if self._identity.revision else run.job_uid
        key = json.dumps([digest, job, run.image, dict(run.env_hashes)], sort_keys=True)
        return self._directory / f"{hashlib.sha256(key.encode()).hexdigest()[:32]}.txt"
