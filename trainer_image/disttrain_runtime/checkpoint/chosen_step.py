"""Applies `spec.checkpoint.resumeFromStep`, with which a new job continues from an older checkpoint.

`CheckpointStore` checks the step, and restores only that checkpoint. Once it is verified, all later state is set aside,
and a marker with the job's UID is written last. A crash before that repeats everything. Afterward the field has no
effect, because the newest state is the right one again.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from pathlib import Path

from disttrain_contract import paths
from disttrain_runtime.checkpoint.fence import Fence
from disttrain_runtime.checkpoint.stored_snapshots import list_stored
from disttrain_runtime.checkpoint.volume import Volume
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.system.durable import ensure_directory, sync_directory

_MANIFEST_PATH = re.compile(rf"(.+)/step-(\d+)/{re.escape(paths.MANIFEST)}")
_MAX_LISTED_STEPS = 40


def name_marker(job_uid: str) -> str:
    """Return the path of the marker, relative to the job's directory or URL."""
    return f"{paths.CHECKPOINTS}/resumed-{job_uid}"


def list_manifests(job_dir: Path) -> list[str]:
    """Return the relative paths of the manifests of all stages and calls. Raises OSError."""
    directories = (job_dir / paths.CHECKPOINTS, *job_dir.glob(f"stages/*/{paths.CHECKPOINTS}"))
    return [str(path.relative_to(job_dir)) for each in directories for path in each.rglob(f"step-*/{paths.MANIFEST}")]


def check_step(step: int, manifests: Iterable[str]) -> None:
    """Raise EntrypointError unless these manifests belong to one training call, and one of them has the step."""
    matches = list(filter(None, map(_MANIFEST_PATH.fullmatch, manifests)))
    if len(calls := sorted({match[1] for match in matches})) > 1:
        raise make_error(
            step,
            f"{len(calls)} training calls have checkpoints ({calls[0]} to {calls[-1]}), and each counts its own steps. "
            "Move the unwanted checkpoints out of the job's directory, and resume without this option",
        )
    steps = sorted({int(match[2]) for match in matches})
    if not steps:
        raise make_error(step, "there is no checkpoint. Use the name and the storage of the earlier job")
    if step not in steps:
        nearest = sorted(sorted(steps, key=lambda each: abs(each - step))[:_MAX_LISTED_STEPS])
        raise make_error(step, f"that step has no checkpoint. Choose one of {', '.join(map(str, nearest))}")


def make_error(step: int, problem: str) -> EntrypointError:
    """Return the error for a step from which the job cannot continue."""
    return EntrypointError(
        f"spec.checkpoint.resumeFromStep (--from-step) is {step}, but {problem}. The checkpoints are unchanged"
    )


def move_later_steps(volume: Volume, fence: Fence, step: int) -> Path | None:
    """Move the checkpoints and stored snapshots after a step to `previous`, and return where, if there are any."""
    archive = volume.job_dir / paths.PREVIOUS_RUNS / f"after-step-{step}-{fence.holder.job_uid}"
    with fence.locked():
        for saved_step, path in [*((each, volume.path(each)) for each in volume.steps()), *list_stored(volume)]:
            if saved_step > step:
                ensure_directory(archive)
                volume.discard(archive / path.name)  # The job has gone back to this step before.
                path.rename(archive / path.name)
                sync_directory(archive)
        for marked_step, path in [*volume.list_spikes().items(), *volume.list_incomplete_steps().items()]:
            if marked_step > step:
                path.unlink()
        sync_directory(volume.checkpoints)
    return archive if archive.exists() else None


def write_marker(job_dir: Path, job_uid: str) -> None:
    """Record on the volume that a job has applied its step. Raises OSError."""
    path = job_dir / name_marker(job_uid)
    ensure_directory(path.parent)
    path.touch()
    sync_directory(path.parent)
