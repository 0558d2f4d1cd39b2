"""Applies `resume: Never` to the saves of a program without `spec.source`, which would otherwise load them again.

Such a job's directory may also have files that the user has put there, such as data. So only the paths move that the
instrumentation has seen an earlier job write during or after its training.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path, PurePosixPath

from disttrain_contract import paths
from disttrain_runtime.agent.preparation.work_copy import RUNTIME_ENTRIES, set_aside
from disttrain_runtime.instrumentation.files.history import list_saved_paths
from disttrain_runtime.instrumentation.files.journal import read_entries
from disttrain_runtime.system.durable import replace_file

_LAST_JOB = "started-fresh"
"""The file with the UID of the last job that has moved the saves. Its own restarts must find their saves again."""


def set_aside_earlier_saves(job_dir: Path, job_uid: str) -> None:
    """Move the saves of earlier jobs below `previous`, once per job. The caller holds the lock. Raises OSError."""
    last_job = job_dir / paths.PREPARATION / _LAST_JOB
    if last_job.exists() and last_job.read_text() == job_uid:
        return
    root = job_dir.resolve()
    records = root / paths.LOGS / paths.SAVE_RECORDS
    if not _has_started(root, job_uid):
        for path in _list_saves(root, records):
            set_aside(root, job_uid, path)
            with suppress(OSError):  # A script would take an emptied folder for a checkpoint.
                for parent in path.relative_to(root).parents[:-1]:
                    (root / parent).rmdir()
        # They go last, because a repetition after a crash needs them. A repair would put their backups in place.
        for path in (records / "files", *records.glob("changes-*")):
            set_aside(root, job_uid, path)
    replace_file(last_job, job_uid.encode())


def _has_started(job_dir: Path, job_uid: str) -> bool:
    """Return whether the job has run in pods of version 0.6.0 or earlier, which did not write `_LAST_JOB`."""
    with suppress(FileNotFoundError):
        return job_uid.encode() in Path(paths.history_file(PurePosixPath(job_dir))).read_bytes()
    return False


def _list_saves(job_dir: Path, records: Path) -> list[Path]:
    """Return the saved files and folders in the job's directory. A folder comes before its contents."""
    entries = read_entries(records.glob("files/rank-*.jsonl"), str(job_dir))
    names = list_saved_paths(records) | {entry.path for entry in entries if entry.path and entry.action != "remove"}
    saves = (Path(name) for name in names)
    return sorted(path for path in saves if job_dir in path.parents and not _is_ours(job_dir, path))


def _is_ours(job_dir: Path, path: Path) -> bool:
    first = path.relative_to(job_dir).parts[0]
    if first == paths.CHECKPOINTS:  # Without a run record, the script has chosen this name for its own files.
        return (job_dir / paths.RUN_RECORD).exists()
    return first in RUNTIME_ENTRIES or first.startswith(".")
