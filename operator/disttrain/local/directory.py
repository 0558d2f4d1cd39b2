"""The output directory of a local run, which takes the place of the job's directory on the checkpoint volume.

Its subdirectory `.disttrain` contains the objects that a cluster would keep in its API server, for tools that follow
the run:

    job.json      the DistTrainJob with its current status, and without the credentials in its spec
    pods.json     the list of worker pods
    events.jsonl  the events, one core/v1 Event per line
    first-path    the path that the directory had in its first run, which identifies the run after a rename or a copy
    lock          locked with flock(2) for as long as any process of the run exists
"""

from __future__ import annotations

import json
import os
import re
import shutil
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from itertools import count
from pathlib import Path
from typing import Any

from disttrain.local.redaction import redact_spec
from disttrain.sdk.errors import BadInput
from disttrain.sdk.locks import try_lock
from disttrain_contract import paths
from disttrain_contract.checkpoint_files import parse_manifest
from disttrain_runtime.system.durable import replace_file

DEFAULT_PARENT = Path("disttrain-runs")
STATE = ".disttrain"
JOB_FILE = "job.json"
PODS_FILE = "pods.json"
EVENTS_FILE = "events.jsonl"
FIRST_PATH_FILE = "first-path"
LOCK_FILE = "lock"
LOCK_WAIT_SECONDS = 2.0
"""How long to wait for the lock. The workers of a run that was just killed hold it until they have exited."""


def create_default_directory(name: str, now: datetime) -> Path:
    """Create a directory that no other run uses, such as `disttrain-runs/train-20300131-154500`, and return it.

    Raises:
        BadInput: The working directory cannot be written.
    """
    first = path = DEFAULT_PARENT.resolve() / f"{name}-{now.astimezone():%Y%m%d-%H%M%S}"
    try:
        path.parent.mkdir(exist_ok=True)
        (path.parent / ".gitignore").write_text("*\n")
        for number in count(2):
            with suppress(FileExistsError):
                path.mkdir()
                break
            path = first.with_name(f"{first.name}-{number}")
    except OSError as error:
        raise _describe_write_error(path, error) from error
    return path


def find_default_directory(name: str) -> Path:
    """Return the directory of an earlier run, given its path, its name, or the job's name for the latest run.

    Raises:
        BadInput: There is no such run.
    """
    pattern = re.compile(re.escape(name) + r"-(\d{8}-\d{6})(?:-(\d+))?")
    matches = filter(None, (pattern.fullmatch(path.name) for path in DEFAULT_PARENT.glob("*")))
    latest = [DEFAULT_PARENT / m[0] for m in sorted(matches, key=lambda m: (m[1], int(m[2] or 1)), reverse=True)]
    for path in (DEFAULT_PARENT / name, *latest, Path(name)):
        if (path / STATE).is_dir():
            return path
    raise BadInput(
        f"there is no local run {name!r} in ./{DEFAULT_PARENT}",
        hint="name one of the directories there; a job from a cluster can be resumed only without --local",
    )


class OutputDirectory:
    """An output directory that this run has locked.

    Args:
        path: The absolute path. It is created if necessary.

    Raises:
        BadInput: The directory cannot be written, or another run uses it.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self._state = path / STATE
        try:
            path.mkdir(parents=True, exist_ok=True)
            self._state.mkdir(mode=0o700, exist_ok=True)  # The job's environment may contain credentials.
            self.lock = os.open(self._state / LOCK_FILE, os.O_RDWR | os.O_CREAT, 0o600)
            """The locked descriptor. Workers inherit it, so that the lock lasts until they have exited."""
            self._acquire_lock()
            (self._state / ".gitignore").write_text("*\n")
            self.first_path = self._record_first_path()
            for name in (JOB_FILE, PODS_FILE, EVENTS_FILE):
                (self._state / name).unlink(missing_ok=True)
            self.remove_volumes()
        except OSError as error:
            raise _describe_write_error(path, error) from error

    def _record_first_path(self) -> Path:
        file = self._state / FIRST_PATH_FILE
        if not file.exists():
            replace_file(file, os.fsencode(self._guess_first_path()))
        return Path(os.fsdecode(file.read_bytes()))

    def _guess_first_path(self) -> Path:
        """Version 0.6.0 and earlier ones have recorded only the directory's name, as the job of each checkpoint."""
        for pattern in (
            f"{paths.CHECKPOINTS}/**/{paths.MANIFEST}",
            f"stages/*/{paths.CHECKPOINTS}/**/{paths.MANIFEST}",
        ):
            for manifest in self.path.glob(pattern):
                with suppress(ValueError, KeyError, TypeError):
                    return self.path.with_name(parse_manifest(manifest.read_bytes())[0]["job"])
        return self.path

    def _acquire_lock(self) -> None:
        deadline = time.monotonic() + LOCK_WAIT_SECONDS
        while not try_lock(self.lock):
            if time.monotonic() > deadline:
                holder = os.pread(self.lock, 32, 0).decode(errors="replace").strip()
                os.close(self.lock)
                raise BadInput(
                    f"another run (process {holder or 'unknown'}) is using the output directory {self.path}",
                    hint="wait until it has ended, or choose another --output-dir",
                )
            time.sleep(0.05)
        os.ftruncate(self.lock, 0)
        os.pwrite(self.lock, f"{os.getpid()}\n".encode(), 0)

    def write_volumes(self, files: Mapping[Path, bytes | None]) -> None:
        """Create the files of the job's volumes. A value of None stands for a directory."""
        try:
            for path, content in files.items():
                (path if content is None else path.parent).mkdir(parents=True, exist_ok=True)
                if content is not None:
                    path.write_bytes(content)
        except OSError as error:
            raise _describe_write_error(self.path, error) from error

    def remove_volumes(self) -> None:
        """Delete the files of the job's volumes, which may include Secrets."""
        shutil.rmtree(get_volumes_path(self.path), ignore_errors=True)

    def write_state(
        self, job: Mapping[str, Any], pods: Iterable[Mapping[str, Any]], new_events: Iterable[object]
    ) -> None:
        """Replace the job and its pods atomically, and append the events. Raises OSError."""
        with (self._state / EVENTS_FILE).open("a") as file:
            file.writelines(json.dumps(event) + "\n" for event in new_events)
        self._replace(PODS_FILE, [redact_spec(pod, job) for pod in pods])
        self._replace(JOB_FILE, redact_spec(job, job))

    def _replace(self, name: str, value: Any) -> None:
        temporary = self._state / f"{name}.tmp"
        temporary.write_text(json.dumps(value) + "\n")
        temporary.replace(self._state / name)

    def close(self) -> None:
        """Delete the volumes and release the lock."""
        self.remove_volumes()
        os.close(self.lock)


def has_job(output_dir: Path) -> bool:
    """Return whether a run has written its job to a directory that this user may read."""
    return os.access(output_dir / STATE / JOB_FILE, os.R_OK)


def is_in_use(output_dir: Path) -> bool:
    """Return whether any process of the latest run in a directory still exists."""
    try:
        with (output_dir / STATE / LOCK_FILE).open() as file:
            return not try_lock(file.fileno(), shared=True)  # A run that starts at this moment tries again.
    except OSError:
        return False


def read_job(output_dir: Path) -> dict[str, Any] | None:
    """Return the job of the latest run in a directory, or None if it has not been written yet."""
    job: dict[str, Any] | None = json.loads(_read_state_file(output_dir, JOB_FILE) or "null")
    return job


def read_pods(output_dir: Path) -> list[dict[str, Any]]:
    """Return the pods of the latest run in a directory."""
    return list(json.loads(_read_state_file(output_dir, PODS_FILE) or "[]"))


def read_events(output_dir: Path) -> list[dict[str, Any]]:
    """Return the events of the latest run in a directory. A line that is still being written is left out."""
    return [json.loads(line) for line in _read_state_file(output_dir, EVENTS_FILE).split("\n")[:-1]]


def _read_state_file(output_dir: Path, name: str) -> str:
    try:
        return (output_dir / STATE / name).read_text()
    except FileNotFoundError:
        return ""


def get_volumes_path(output_dir: Path) -> Path:
    """Return the directory that contains the job's ConfigMap, Secret and emptyDir volumes during the run."""
    return output_dir / STATE / "volumes"


def get_pod_mount(output_dir: Path, pod_name: str) -> Path:
    """Return the directory that replaces /checkpoints in one pod of a job without a volume. It starts empty."""
    return get_volumes_path(output_dir) / ".pods" / pod_name


def get_artifact_secrets(output_dir: Path) -> Path:
    """Return the directory that contains the Secrets of `spec.inputs` and `spec.outputs` during the run."""
    return get_volumes_path(output_dir) / ".secrets"


def get_input_links(output_dir: Path) -> Path:
    """Return the directory that replaces /inputs. It stays, because a saved adapter names its base model by path."""
    return output_dir / STATE / "inputs"


def get_input_store(output_dir: Path) -> Path:
    """Return the directory with the copies of the inputs. The runs in the default place share one."""
    return (output_dir.parent if output_dir.parent.name == DEFAULT_PARENT.name else output_dir) / paths.INPUT_COPIES


def get_source_mount(output_dir: Path) -> Path:
    """Return the directory that contains the ConfigMap or the Secret of `spec.source` during the run."""
    return get_volumes_path(output_dir) / ".source"


def _describe_write_error(path: Path, error: OSError) -> BadInput:
    return BadInput(
        f"cannot write to the output directory {path}: {error.strerror or error}", hint="choose another --output-dir"
    )
