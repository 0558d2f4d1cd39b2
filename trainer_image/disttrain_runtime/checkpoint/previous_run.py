"""Applies `spec.checkpoint.resume` to the state that an earlier job of the same name left on the volume.

Rank 0 calls `check_previous_run` before it claims the fence, `archive_previous_run` after the claim if the check
asked for it, and `write_record` once the checkpoints are known to be loadable. From then on the record carries this
job's UID, so no recovery, resize or resume repeats the check.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.env import ResumePolicy
from disttrain_runtime.checkpoint.fence import Fence, read_holder
from disttrain_runtime.checkpoint.job_success import has_succeeded
from disttrain_runtime.checkpoint.manifest import RejectedError
from disttrain_runtime.checkpoint.stored_snapshots import STORED_PREFIX
from disttrain_runtime.checkpoint.volume import REPLACING, CheckpointReader, Volume
from disttrain_runtime.errors import RunChangedError
from disttrain_runtime.run_record import (
    Action,
    RunRecord,
    build_refusal,
    choose_action,
    decode_record,
    encode_record,
    resolve_policy,
)
from disttrain_runtime.system.durable import replace_file, sync_directory

_PARTIAL = ".partial-"
"""Prefix of an archive directory that is not complete yet."""
_RUN_FILES = (paths.TENSORBOARD, paths.RUN_RECORD)
"""The files that are archived with the checkpoints.

Logs and the task's own files stay, because the new job has them open. The privacy ledger stays, because the archived
model still exists and its budget is spent.
"""


def read_record(job_dir: Path) -> RunRecord | None:
    """Return the record on the volume, or None if it is missing or damaged. Raises OSError if the volume fails."""
    try:
        return decode_record((job_dir / paths.RUN_RECORD).read_bytes())
    except FileNotFoundError:
        return None


def check_previous_run(job_dir: Path, run: RunRecord, policy: str) -> Action:
    """Decide what this job does with the checkpoints on the volume. Only reads.

    Raises:
        RunChangedError: The policy forbids resuming from them.
        OSError: The volume cannot be read.
    """
    volume = Volume(job_dir)
    recorded = read_record(job_dir)
    if _is_same_job(recorded, run):
        return Action.USE
    policy = resolve_policy(policy, recorded.job_uid if recorded else "", lambda uid: has_succeeded(job_dir, uid))
    if _has_started(volume, recorded, run, policy):
        return Action.USE
    action = choose_action(policy, recorded, run, has_checkpoints=_has_checkpoints(volume))
    if action is Action.REFUSE:
        raise build_refusal(str(volume.checkpoints), recorded, run)
    return action


def is_run_refused(job_dir: Path, run: RunRecord, policy: str) -> bool:
    """Return whether `check_previous_run` refuses this job. Errors of the volume are left for rank 0 to report."""
    try:
        with suppress(OSError):
            check_previous_run(job_dir, run, policy)
    except RunChangedError:
        return True
    return False


def archive_previous_run(volume: Volume, fence: Fence, run: RunRecord) -> Path | None:
    """Move the previous run to `previous/before-<job UID>` and record this one, at most once per job.

    Renaming the checkpoint directory is the commit point. If the process dies after it, `finish_archives` moves the
    remaining files.

    Returns:
        The archive directory, or None if there was nothing to keep.

    Raises:
        FencedError: A newer incarnation owns the volume.
        OSError: The volume cannot be written.
    """
    job_dir = volume.job_dir
    archive = job_dir / paths.PREVIOUS_RUNS / f"before-{run.job_uid}"
    with fence.locked():
        if not _is_same_job(read_record(job_dir), run):
            if not archive.exists() and (_has_checkpoints(volume) or (job_dir / paths.TENSORBOARD).exists()):
                partial = archive.with_name(_PARTIAL + archive.name)
                partial.mkdir(parents=True)
                sync_directory(partial.parent)
                volume.checkpoints.rename(partial / paths.CHECKPOINTS)
                sync_directory(partial)
                _finish_archive(job_dir, partial)
                volume.create()
            replace_file(job_dir / paths.RUN_RECORD, encode_record(run))
    return archive if archive.exists() else None


def finish_archives(job_dir: Path, fence: Fence) -> None:
    """Complete or roll back any job's archive that a crash interrupted. Raises OSError or FencedError."""
    with fence.locked():
        for partial in list((job_dir / paths.PREVIOUS_RUNS).glob(f"{_PARTIAL}*")):
            if os.path.lexists(partial / paths.CHECKPOINTS):
                _finish_archive(job_dir, partial)
            else:
                partial.rmdir()


def write_record(job_dir: Path, fence: Fence, run: RunRecord) -> None:
    """Record this job's run if it is new or was edited while suspended. Raises OSError, FencedError."""
    with fence.locked():
        old = read_record(job_dir)
        if old is None or (old.job_uid, old.image, old.env_hashes) != (run.job_uid, run.image, run.env_hashes):
            replace_file(job_dir / paths.RUN_RECORD, encode_record(run))


def record_update(job_dir: Path, run: RunRecord) -> None:
    """Give this job's record its updated code, so that a later job with that code counts as the same run.

    An agent calls this while no rank is running. Raises OSError.
    """
    old = read_record(job_dir)
    if old is not None and old.job_uid == run.job_uid:
        new = replace(old, entrypoint=run.entrypoint, args=run.args, source_digest=run.source_digest)
        new = replace(new, packages_digest=run.packages_digest)
        replace_file(job_dir / paths.RUN_RECORD, encode_record(new))


def _finish_archive(job_dir: Path, partial: Path) -> None:
    for name in _RUN_FILES:
        with suppress(FileNotFoundError):
            (job_dir / name).rename(partial / name)
    sync_directory(partial)
    sync_directory(job_dir)
    partial.rename(partial.with_name(partial.name.removeprefix(_PARTIAL)))
    sync_directory(partial.parent)


def _is_same_job(recorded: RunRecord | None, run: RunRecord) -> bool:
    return recorded is not None and recorded.job_uid == run.job_uid


def _has_started(volume: Volume, recorded: RunRecord | None, run: RunRecord, policy: str) -> bool:
    """Return whether this job is past its check. Losing the record must not stop or reset a running job."""
    if policy == ResumePolicy.NEVER:  # Its claim comes before its archive, so the fence proves nothing.
        return recorded is None and any(_read_job_uid(volume, step) == run.job_uid for step in _list_steps(volume))
    holder = read_holder(volume.job_dir)
    return holder is not None and holder.job_uid == run.job_uid


def _has_checkpoints(volume: Volume) -> bool:
    patterns = (
        f"{REPLACING}*",
        f"{STORED_PREFIX}*",
        f"{paths.CALL_PREFIX}*/step-*",
        f"{paths.CALL_PREFIX}*/{REPLACING}*",
        f"{paths.CALL_PREFIX}*/{STORED_PREFIX}*",
    )
    return bool(_list_steps(volume)) or any(any(volume.checkpoints.glob(pattern)) for pattern in patterns)


def _list_steps(volume: Volume) -> tuple[int, ...]:
    try:
        return volume.steps()
    except FileNotFoundError:
        return ()


def _read_job_uid(volume: Volume, step: int) -> str | None:
    try:
        with CheckpointReader(volume.path(step)) as reader:
            return reader.read_manifest()[0].job_uid
    except RejectedError:
        return None
