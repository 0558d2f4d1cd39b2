"""The runs of `disttrain run --local`, which the dashboard reads from their output directories."""

from __future__ import annotations

import hashlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from pathlib import Path, PurePosixPath

from disttrain.dashboard.files import HistoryReader
from disttrain.dashboard.logs import LogQuery, read_stored_log
from disttrain.dashboard.views import JobEntry, Json
from disttrain.local import directory
from disttrain.local.inspection import measure_usage
from disttrain.sdk.errors import BadInput, NotFound
from disttrain.sdk.job import Job, Worker
from disttrain_contract.usage import WorkerUsage


def get_run_id(output_dir: Path) -> str:
    """Return the ID of a run. A request names a run by it, and so cannot name any other directory."""
    return hashlib.sha256(bytes(output_dir.resolve())).hexdigest()[:12]


class DirectoryReader:
    """The `FileReader` of a directory on this machine."""

    def __init__(self, root: Path) -> None:
        self._root = root

    def read(self, path: PurePosixPath, offset: int, limit: int) -> bytes:
        try:
            with (self._root / path).open("rb") as file:
                file.seek(offset)
                return file.read(limit)
        except FileNotFoundError:
            return b""

    def list_sizes(self, directory: PurePosixPath) -> Mapping[str, int]:
        sizes = {}
        for file in (self._root / directory).glob("*"):
            with suppress(FileNotFoundError):  # The agent has just rotated it.
                sizes[file.name] = file.stat().st_size
        return sizes


class LocalSource:
    """The `Source` of local runs.

    Args:
        roots: Directories that are the output directory of a run or contain such directories. They need not exist yet.
    """

    def __init__(self, roots: Sequence[Path]) -> None:
        self._roots = [root.resolve() for root in roots]
        self._histories: dict[str, HistoryReader] = defaultdict(HistoryReader)

    def list_jobs(self) -> list[JobEntry]:
        entries = []
        for job_id, path in self._find_directories().items():
            try:
                entries.append(_read_entry(job_id, path))
            except BadInput:
                entries.append(_build_placeholder(job_id, path))
        return entries

    def get_job(self, job_id: str) -> tuple[JobEntry, Sequence[Worker]]:
        path = self._get_directory(job_id)
        return _read_entry(job_id, path), sorted(map(Worker, directory.read_pods(path)), key=lambda pod: pod.index)

    def measure_usage(self, entry: JobEntry, workers: Sequence[Worker]) -> Mapping[str, WorkerUsage]:
        return measure_usage(() if entry.is_abandoned else workers)

    def read_history(self, job_id: str) -> Json:
        path = self._get_directory(job_id)
        return self._histories[job_id].read(DirectoryReader(path), _read_entry(job_id, path).job.uid)

    def read_log(self, job_id: str, query: LogQuery) -> Json:
        """Return a stored log. A local pod has no log of its own."""
        path = self._get_directory(job_id)
        return read_stored_log(DirectoryReader(path), query, _read_entry(job_id, path).job.created)

    def _find_directories(self) -> dict[str, Path]:
        candidates = (path for root in self._roots for path in (root, *root.glob("*")))
        # A run deletes the job of the earlier one before it writes its own.
        return {get_run_id(path): path for path in candidates if directory.has_job(path) or directory.is_in_use(path)}

    def _get_directory(self, job_id: str) -> Path:
        if (path := self._find_directories().get(job_id)) is None:
            raise NotFound("there is no such run. Its directory was moved or deleted", status=404)
        return path


def _read_entry(job_id: str, path: Path) -> JobEntry:
    try:
        is_in_use = directory.is_in_use(path)  # First, because a run writes its final status before it unlocks.
        job = Job(directory.read_job(path) or {})
        has_stopped = job.finished or job.suspended or (job.condition("Admitted") and not job.status.incarnation)
        written = datetime.fromtimestamp((path / directory.STATE / directory.JOB_FILE).stat().st_mtime, UTC)
        if not job.uid:
            raise ValueError("the job has no UID")
    except (OSError, ValueError, LookupError, AttributeError) as error:
        if not directory.has_job(path):
            raise BadInput(f"the run in {path} is starting") from error
        hint = "its checkpoints are not affected, and the next run in that directory writes the file again"
        raise BadInput(f"{path / directory.STATE / directory.JOB_FILE} is damaged: {error}", hint=hint) from error
    return JobEntry(
        id=job_id,
        job=job,
        location=_format_location(path),
        is_local=True,
        is_abandoned=not (is_in_use or has_stopped),
        exited_at=None if is_in_use else written,
    )


def _build_placeholder(job_id: str, path: Path) -> JobEntry:
    """Return the row of a run whose job cannot be read. Its page says why."""
    state = "Unreadable" if directory.has_job(path) else "Starting"
    job = Job({"metadata": {"name": path.name}, "status": {"state": state}})
    return JobEntry(id=job_id, job=job, location=_format_location(path), is_local=True)


def _format_location(path: Path) -> str:
    return str(path.relative_to(Path.cwd()) if path.parent.is_relative_to(Path.cwd()) else path)
