"""The marks from which a new job learns that the earlier job of its name has succeeded. Does not import torch.

The operator has no access to a job's storage, and a deleted job has no status. So the agent of each worker leaves an
empty file when its ranks have finished, and a job has succeeded if all workers of one incarnation have done so:

    logs/finished/<job UID>/<incarnation>-<group rank>-of-<workers>

The path is the same in the job's directory and, for a job that also has a volume, in its remote storage.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable
from pathlib import Path, PurePosixPath

from disttrain_contract import paths
from disttrain_runtime.system.durable import sync_directory

_MARK = re.compile(r"(?P<incarnation>\d+)-\d+-of-(?P<workers>\d+)")


def locate_marks(job_uid: str) -> str:
    """Return the folder with a job's marks, relative to the job's directory."""
    return f"{paths.LOGS}/{paths.FINISHED_WORKERS}/{job_uid}"


def name_mark(job_uid: str, incarnation: int, group_rank: int, workers: int) -> str:
    """Return the path of one worker's mark, relative to the job's directory."""
    return f"{locate_marks(job_uid)}/{incarnation}-{group_rank}-of-{workers}"


def write_mark(job_dir: Path, name: str) -> None:
    """Create the file that `name_mark` has named. Raises OSError."""
    path = job_dir / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.touch()
    sync_directory(path.parent)


def has_all_marks(names: Iterable[str], job_uid: str) -> bool:
    """Return whether these paths, which are relative to the job's directory, show that a job has succeeded."""
    prefix = f"{locate_marks(job_uid)}/"
    marks = (_MARK.fullmatch(name.removeprefix(prefix)) for name in names if name.startswith(prefix))
    counts = Counter((mark["incarnation"], int(mark["workers"])) for mark in marks if mark)
    return any(count == workers for (_, workers), count in counts.items())


def has_succeeded(job_dir: Path, job_uid: str) -> bool:
    """Return whether a job has succeeded, given its directory or that of one of its stages. Raises OSError."""
    root = job_dir
    if job_dir.parent.name == "stages" and not (job_dir / paths.LOGS).exists():
        root = job_dir.parent.parent
    folder = PurePosixPath(locate_marks(job_uid))
    return has_all_marks((str(folder / path.name) for path in (root / folder).glob("*")), job_uid)
