"""The work of the upload pod, which the operator creates once all workers have finished with a sound result.

The pod has no GPU, and a failed job may be deleted with its volume. So on a cluster it never gives up: it reports the
error and tries again, until the user has corrected the bucket or the Secret.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

from disttrain_contract import paths
from disttrain_contract.agent_protocol import Preparation
from disttrain_contract.artifacts import Artifact
from disttrain_contract.checkpoint_files import STATIC_PREFIX, StoredCheckpoint, is_index_file
from disttrain_contract.env import WorkerEnv
from disttrain_contract.export import PLAN_FILE, list_task_files
from disttrain_runtime.agent.launching.launch import get_job_directory
from disttrain_runtime.agent.preparation.errors import OutputError
from disttrain_runtime.checkpoint.remote.listing import StoredFile
from disttrain_runtime.checkpoint.remote.store import Store, StoreError, connect
from disttrain_runtime.optional.artifacts.files import TransferError, check_paths, run_in_threads
from disttrain_runtime.optional.artifacts.process import run_transfer
from disttrain_runtime.optional.artifacts.upload import CONCURRENT_FILES
from disttrain_runtime.optional.bucket.view import list_job_files
from disttrain_runtime.system.durable import write_file
from disttrain_runtime.system.wording import is_local_run

FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS = 2.0, 60.0
_MANIFEST = re.compile(rf"({paths.CHECKPOINTS}/step-(\d+))/{re.escape(paths.MANIFEST)}")


def upload_outputs(worker: WorkerEnv, environment: Mapping[str, str], report: Callable[[Preparation], None]) -> None:
    """Store and verify all outputs. Raises OutputError in a local run, whose user is waiting for it."""
    remaining = list(worker.run.outputs)
    pause = FIRST_RETRY_SECONDS
    while True:
        errors = []
        for artifact in list(remaining):
            try:
                _upload(worker, artifact, environment, report)
                remaining.remove(artifact)
                report(Preparation(activity=f"output {artifact.name} is stored in {artifact.uri} and verified"))
            except (TransferError, StoreError, OSError, ValueError) as error:
                errors.append(f"cannot store output {artifact.name}: {error}")
        if not errors:
            return
        if is_local_run():
            raise OutputError(
                f"{errors[0]}. All files are kept. To repeat the upload, run the job with the same --output-dir and "
                "--checkpoint-resume Always"
            )
        report(Preparation(activity=errors[0], is_blocked=True))
        time.sleep(pause)
        pause = min(2 * pause, MAX_RETRY_SECONDS)


def _upload(
    worker: WorkerEnv, artifact: Artifact, environment: Mapping[str, str], report: Callable[[Preparation], None]
) -> None:
    job_dir = Path(get_job_directory(worker) or "")
    folder = artifact.path
    if not worker.run.checkpoint.directory_outlives_pod:
        folder = _download_from_job(connect(worker.run.checkpoint.remote or ""), artifact, job_dir)
    elif not folder:
        manifests = job_dir.glob(f"{paths.CHECKPOINTS}/step-*/{paths.MANIFEST}")
        folder = _find_last_checkpoint([str(path.relative_to(job_dir)) for path in manifests])

    def report_progress(text: str) -> None:
        report(Preparation(activity=f"uploading output {artifact.name} to {artifact.uri}: {text}"))

    owner = f"{worker.namespace}/{worker.job}"
    run_transfer("upload", artifact, environment, report_progress, folder=str(job_dir / folder), owner=owner)


def _find_last_checkpoint(names: Collection[str]) -> str:
    if not (steps := {int(match[2]): match[1] for match in map(_MANIFEST.fullmatch, names) if match}):
        raise TransferError("the job has no checkpoint from which its model could be exported")
    return steps[max(steps)]


def _download_from_job(store: Store, artifact: Artifact, job_dir: Path) -> str:
    """Get the files of an output from the bucket of a job without a volume, and return their folder in `job_dir`."""
    files = list_job_files(store)
    folder = artifact.path or _find_last_checkpoint(files)
    files = {name.removeprefix(f"{folder}/"): file for name, file in files.items() if name.startswith(f"{folder}/")}
    check_paths(list(files))

    def download(names: Collection[str]) -> None:
        run_in_threads(lambda name: _download(store, files[name], job_dir / folder / name), names, CONCURRENT_FILES)

    if artifact.path:
        download(files)
    else:  # Most of a checkpoint is the state of the optimizer.
        download([name for name in files if is_index_file(name) or name == STATIC_PREFIX + PLAN_FILE])
        exported = list_task_files(StoredCheckpoint.open(job_dir / folder), with_base=False)[0]
        download({name for file in exported.values() for name in file.sources} & files.keys())
    return folder


def _download(store: Store, file: StoredFile, target: Path) -> None:
    if target.is_symlink() or target.exists():  # An earlier attempt has got it.
        return
    target.parent.mkdir(parents=True, exist_ok=True)
    if file.link:
        target.symlink_to(file.link)
        return
    try:
        if write_file(target, store.read(file.key)) != (file.size, file.sha256):
            raise TransferError(f"{store.url}/{file.key} is missing or does not match its digest. Restore it")
    except BaseException:
        target.unlink(missing_ok=True)
        raise
