"""Applies `resume: Never` to the saves of a program, which would otherwise load them again.

The directory of a job without `spec.source` may also have files that the user has put there, such as data. So only the
paths move that the instrumentation has seen an earlier job write during or after its training, and the checkpoints
in the output directories of Trainer and Lightning.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.formats import parse_versioned
from disttrain_runtime.agent.preparation.work_copy import RUNTIME_ENTRIES, set_aside
from disttrain_runtime.checkpoint.drafts import CALL_RECORD
from disttrain_runtime.checkpoint.fresh_start import has_started_fresh, record_fresh_start
from disttrain_runtime.instrumentation.files.history import list_saved_paths
from disttrain_runtime.instrumentation.files.journal import read_entries

_FRAMEWORK_SAVES = (
    "checkpoint-*",
    *(f"{folder}{name}*.ckpt" for folder in ("", "checkpoints/", "*/*/checkpoints/") for name in ("last", "epoch=")),
)


def set_aside_earlier_saves(job_dir: Path, job_uid: str, working_dir: Path, first_job_dir: str = "") -> None:
    """Move the saves of earlier jobs below `previous`, once per job. The caller holds the lock. Raises OSError.

    Args:
        job_dir: The job's directory.
        job_uid: The new job.
        working_dir: The working directory of the program.
        first_job_dir: The path that `job_dir` had at first, if it has been renamed or copied.
    """
    root = job_dir.resolve()
    if has_started_fresh(root, job_uid):
        return
    records = root / paths.LOGS / paths.SAVE_RECORDS
    entries = read_entries(records.glob("files/rank-*.jsonl"), str(root))
    names = list_saved_paths(records) | {entry.path for entry in entries if entry.path and entry.action != "remove"}

    def locate(name: str) -> Path:
        path = working_dir / name
        if first_job_dir and path.is_relative_to(first_job_dir):
            return root / path.relative_to(first_job_dir)
        return path

    saves = set(map(locate, names))
    for folder in map(locate, _list_output_directories(root)):
        saves.update(path for pattern in _FRAMEWORK_SAVES for path in folder.resolve().glob(pattern))
    for path in sorted(saves):  # A folder comes before its contents.
        if root in path.parents and not _is_ours(root, path):
            set_aside(root, job_uid, path)
            with suppress(OSError):  # A script would take an emptied folder for a checkpoint.
                for parent in path.relative_to(root).parents[:-1]:
                    (root / parent).rmdir()
    set_aside(root, job_uid, records / "files")  # The repair of an interrupted save would put its backups in place.
    record_fresh_start(root, job_uid, (path for path in saves if root not in path.parents))
    for path in records.glob("changes-*"):
        set_aside(root, job_uid, path)


def _list_output_directories(job_dir: Path) -> set[str]:
    """Return the output directory of each call of Trainer or Lightning that has checkpoints."""
    directories = set()
    for stage in (job_dir, *job_dir.glob("stages/*")):
        for record in stage.glob(f"{paths.CHECKPOINTS}/{paths.CALL_PREFIX}*/{CALL_RECORD}"):
            with suppress(ValueError, KeyError, TypeError):
                directories.add(str(parse_versioned(record.read_bytes())["identity"]["output_dir"]))
    return directories - {""}


def _is_ours(job_dir: Path, path: Path) -> bool:
    first = path.relative_to(job_dir).parts[0]
    if first == paths.CHECKPOINTS:  # Without a run record, the script has chosen this name for its own files.
        return (job_dir / paths.RUN_RECORD).exists()
    return first in RUNTIME_ENTRIES or first.startswith(".")
