"""The work of the upload pod, which the operator creates once all workers have finished with a sound result.

The pod has no GPU, and a failed job may be deleted with its volume. So on a cluster it never gives up: it reports the
error and tries again, until the user has corrected the bucket or the Secret.
"""

from __future__ import annotations

import os
import re
import time
from bisect import bisect_left
from collections.abc import Callable, Collection, Mapping
from dataclasses import replace
from pathlib import Path, PurePosixPath

from disttrain_contract import env, paths
from disttrain_contract.agent_protocol import Preparation
from disttrain_contract.artifacts import Artifact
from disttrain_contract.checkpoint_files import STATIC_PREFIX, StoredCheckpoint, is_index_file
from disttrain_contract.env import WorkerEnv
from disttrain_contract.export import PLAN_FILE, list_task_files
from disttrain_runtime.agent.launching.launch import get_job_directory
from disttrain_runtime.agent.preparation.errors import OutputError, PreparationError
from disttrain_runtime.checkpoint.remote.listing import StoredFile
from disttrain_runtime.checkpoint.remote.store import Store, StoreError, connect
from disttrain_runtime.optional.artifacts.files import TransferError, check_paths, run_in_threads
from disttrain_runtime.optional.artifacts.inputs import describe_hub_models, prepare_artifacts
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
            except (TransferError, PreparationError, StoreError, OSError, ValueError) as error:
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
    if worker.run.inputs and _needs_inputs(job_dir / folder, environment):
        prepare_artifacts(replace(worker, run=replace(worker.run, outputs=())), environment, report, dict)

    def report_progress(text: str) -> None:
        report(Preparation(activity=f"uploading output {artifact.name} to {artifact.uri}: {text}"))

    owner = f"{worker.namespace}/{worker.job}"
    bases = describe_hub_models(worker, environment, report)
    arguments = {"folder": str(job_dir / folder), "owner": owner, "bases": bases}
    run_transfer("upload", artifact, environment, report_progress, **arguments)


def _needs_inputs(folder: Path, environment: Mapping[str, str]) -> bool:
    """Return whether a link in the folder leads to an input that this pod does not have yet."""
    places = environment[env.INPUTS_DIR], environment.get(env.INPUT_STORE, paths.READ_ONLY_INPUT_STORE)
    targets = (Path(os.path.realpath(path)) for path in Path(os.path.realpath(folder)).rglob("*") if path.is_symlink())
    return any(target.is_relative_to(place) and not target.exists() for target in targets for place in places)


def _find_last_checkpoint(names: Collection[str]) -> str:
    if not (steps := {int(match[2]): match[1] for match in map(_MANIFEST.fullmatch, names) if match}):
        raise TransferError("the job has no checkpoint from which its model could be exported")
    return steps[max(steps)]


def _download_from_job(store: Store, artifact: Artifact, job_dir: Path) -> str:
    """Get the files of an output from the bucket of a job without a volume, and return their folder in `job_dir`."""
    files = list_job_files(store)
    folder = artifact.path or _find_last_checkpoint(files)
    needed = _list_reachable(files, folder, job_dir)
    check_paths(list(needed))

    def download(names: Collection[str]) -> None:
        run_in_threads(lambda name: _download(store, files[name], job_dir / name), names, CONCURRENT_FILES)

    if artifact.path:
        download(needed)
    else:  # Most of a checkpoint is the state of the optimizer.
        names = {name.removeprefix(f"{folder}/"): name for name in needed}
        download([names[name] for name in names if is_index_file(name) or name == STATIC_PREFIX + PLAN_FILE])
        exported = list_task_files(StoredCheckpoint.open(job_dir / folder), with_base=False)[0]
        download({names[name] for file in exported.values() for name in file.sources if name in names})
    return folder


def _list_reachable(files: Mapping[str, StoredFile], folder: str, job_dir: Path) -> set[str]:
    """Return the names of the files below a folder, and of the job's other files to which its links lead."""
    names = sorted(files)
    found: set[str] = set()
    pending = [PurePosixPath(folder)]
    while pending:
        path = pending.pop()
        # "0" is the character after the slash.
        below = names[bisect_left(names, f"{path}/") : bisect_left(names, f"{path}0")] if path.parts else names
        for name in (*map(str, (path, *path.parents)), *below):
            if name in files and name not in found:
                found.add(name)
                target = PurePosixPath(os.path.normpath((job_dir / name).parent / files[name].link))
                if files[name].link and target.is_relative_to(job_dir):
                    pending.append(target.relative_to(job_dir))
    return found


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
