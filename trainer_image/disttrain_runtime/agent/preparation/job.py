"""Prepares the source and the packages of a job under the volume's lock, and turns a failure into a final report."""

from __future__ import annotations

import errno
import hashlib
import json
import logging
import os
import shutil
import signal
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path, PurePosixPath
from pkgutil import resolve_name
from typing import TYPE_CHECKING

from disttrain_contract import env, paths
from disttrain_contract.agent_protocol import AgentState, Preparation, Report
from disttrain_contract.env import PipConfig, SourceConfig, WorkerEnv
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.names import UPLOAD_INDEX
from disttrain_runtime.agent.launching.launch import get_job_directory
from disttrain_runtime.agent.launching.working_directory import find_working_directory
from disttrain_runtime.agent.preparation.earlier_saves import set_aside_earlier_saves
from disttrain_runtime.agent.preparation.errors import PreparationError, SourceError
from disttrain_runtime.agent.preparation.fetch import FetchedSource, SourceFetcher
from disttrain_runtime.agent.preparation.records import read_record, write_record
from disttrain_runtime.agent.preparation.reporter import PreparationReporter
from disttrain_runtime.agent.preparation.update import read_revision
from disttrain_runtime.agent.preparation.work_copy import SourceRecord, WorkCopy
from disttrain_runtime.agent.reporting.output import PodOutput
from disttrain_runtime.agent.reporting.termination import build_failed_report
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.checkpoint.previous_run import record_update
from disttrain_runtime.run_record import RunRecord, build_record, describe_ways_forward
from disttrain_runtime.system.durable import ensure_directory

if TYPE_CHECKING:
    from disttrain_runtime.agent.preparation.install import PackageInstaller

logger = logging.getLogger(__name__)

SHARE_PREPARATION = "disttrain_runtime.optional.bucket.preparation:share_preparation"
PREPARE_ARTIFACTS = "disttrain_runtime.optional.artifacts.inputs:prepare_artifacts"
UPLOAD_OUTPUTS = "disttrain_runtime.optional.artifacts.outputs:upload_outputs"
_FLUSH_SECONDS = 2.0
_TEMPORARY_PREFIX = "temporary-"
_VOLUME_FIXES = {
    errno.ENOSPC: "Use a larger volume",
    errno.EDQUOT: "Use a larger volume",
    errno.EACCES: "Set spec.template.spec.securityContext to a user or a group that may write there",
    errno.ENAMETOOLONG: "Use a shorter name",
}
"""The errors of a volume that a restart does not cure."""


class _Terminated(BaseException):
    """The pod has received SIGTERM."""


def prepare_pod(
    worker: WorkerEnv, environment: Mapping[str, str], token_file: PurePosixPath, early_signals: Sequence[int]
) -> dict[str, str] | Report:
    """Prepare the job, or in the upload pod store its outputs, while reporting to the operator.

    Call this on the main thread.

    Returns:
        The environment for the job's programs, or the final report of a pod that cannot continue.

    Raises:
        ValueError: The pod is misconfigured.
    """
    output = PodOutput(get_job_directory(worker), worker.worker_index, lambda: None)
    stop_logging = output.capture_logging()
    try:
        result = _try_to_prepare(worker, environment, token_file, early_signals)
        if isinstance(result, Report) and result.failure is not None:
            logger.error("%s", result.failure.message)
        return result
    finally:
        stop_logging()
        output.drain(_FLUSH_SECONDS)


def _try_to_prepare(
    worker: WorkerEnv, environment: Mapping[str, str], token_file: PurePosixPath, early_signals: Sequence[int]
) -> dict[str, str] | Report:
    try:
        with _raise_on_sigterm(early_signals), PreparationReporter(worker, token_file) as reporter:
            if worker.worker_index == UPLOAD_INDEX:
                resolve_name(UPLOAD_OUTPUTS)(worker, environment, reporter.report)
                return {}
            is_updated = read_revision(Path(token_file).with_name(paths.REVISION_FILE.name)) > 0
            return prepare_job(worker, environment, reporter.report, is_updated=is_updated)
    except _Terminated:
        return Report(incarnation=0, state=AgentState.STOPPED)
    except PreparationError as error:
        return build_failed_report(ExitCode.USER_ERROR, error.failure_class, str(error), error.output)
    except OSError as error:
        message = f"cannot prepare the job on its volume: {error}"
        if (fix := _VOLUME_FIXES.get(error.errno or 0)) is None:
            return build_failed_report(ExitCode.STORAGE_ERROR, FailureClass.STORAGE, message, "")
        kind = FailureClass.SOURCE if worker.run.source is not None else FailureClass.PACKAGES
        if worker.run.source is None and worker.run.pip is None:
            kind = FailureClass.STORAGE
        return build_failed_report(ExitCode.USER_ERROR, kind, f"{message}. {fix}", "")


def prepare_job(
    worker: WorkerEnv,
    environment: Mapping[str, str],
    report: Callable[[Preparation], None],
    *,
    is_updated: bool = False,
) -> dict[str, str]:
    """Prepare the source, packages and inputs unless another pod has, and return the environment for the programs.

    A pod of a job that `is_updated` leaves the installation to `prepare_revision`, whose errors the pod survives.

    Raises:
        PreparationError: The source, the packages, an input or the destination of an output is unusable.
        OSError: The volume has failed.
        ValueError: The pod is misconfigured.
    """
    if (directory := get_job_directory(worker)) is None:
        raise ValueError("spec.source and spec.pip need spec.checkpoint")
    prepare = partial(_prepare_code, worker, Path(directory), report=report, is_updated=is_updated)
    if worker.run.inputs or worker.run.outputs:
        result: dict[str, str] = resolve_name(PREPARE_ARTIFACTS)(worker, environment, report, prepare)
        return result
    return prepare(environment)


def _prepare_code(
    worker: WorkerEnv,
    job_dir: Path,
    environment: Mapping[str, str],
    report: Callable[[Preparation], None],
    *,
    is_updated: bool,
) -> dict[str, str]:
    run = worker.run
    if run.checkpoint.is_remote_only and (run.source is not None or run.pip is not None):
        resolve_name(SHARE_PREPARATION)(
            worker, job_dir, report, lambda: _prepare_directory(worker, job_dir, environment, report)
        )
    return _prepare_directory(worker, job_dir, environment, report, is_updated=is_updated)


def _prepare_directory(
    worker: WorkerEnv,
    job_dir: Path,
    environment: Mapping[str, str],
    report: Callable[[Preparation], None],
    *,
    is_updated: bool = False,
) -> dict[str, str]:
    run = worker.run
    result = dict(environment)
    # No record is read before the lock is held. An NFS client would remember that it was missing.
    with _lock(job_dir / paths.PREPARATION):
        if run.source is not None:
            record = _prepare_source(worker, run.source, job_dir, environment, report)
            result |= {env.SOURCE_DIGEST: record.digest, env.SOURCE_COMMIT: record.commit}
        if run.checkpoint.sets_aside_earlier_saves:
            working_dir = find_working_directory(worker, environment) or Path.cwd()
            set_aside_earlier_saves(job_dir, worker.job_uid, working_dir, environment.get(env.FIRST_JOB_DIR, ""))
        if run.pip is not None:
            installer = _create_installer(worker, run.pip, job_dir, environment, report)
            if (packages := installer.find_record() if is_updated else installer.install_once()) is not None:
                result |= installer.build_environment(packages)
    if run.source is not None and run.entrypoint is not None and run.working_dir is not None:
        result["PYTHONPATH"] = os.pathsep.join(filter(None, [str(job_dir / paths.WORK), result.get("PYTHONPATH")]))
    return result


def _create_installer(
    worker: WorkerEnv,
    pip: PipConfig,
    job_dir: Path,
    environment: Mapping[str, str],
    report: Callable[[Preparation], None],
) -> PackageInstaller:
    from disttrain_runtime.agent.preparation.install import PackageInstaller  # Its imports would delay other jobs.

    start = job_dir / paths.WORK if worker.run.source is not None else find_working_directory(worker, environment)
    return PackageInstaller(
        pip=pip, job_dir=job_dir, job_uid=worker.job_uid, directory=start or Path.cwd(), environment=environment,
        report=report,
    )  # fmt: skip


def _prepare_source(
    worker: WorkerEnv,
    source: SourceConfig,
    job_dir: Path,
    environment: Mapping[str, str],
    report: Callable[[Preparation], None],
) -> SourceRecord:
    copy = WorkCopy(job_dir, worker.job_uid)
    copy.record_init_entries()
    if (record := copy.find_record()) is not None:
        return record
    with _fetch_source(source, job_dir, environment, report) as fetched:
        advice = describe_ways_forward(environment.get(env.IMAGE, ""))
        return copy.install(fetched, _identify_run(worker, environment), worker.run.checkpoint.resume, advice)


@contextmanager
def _fetch_source(
    source: SourceConfig, job_dir: Path, environment: Mapping[str, str], report: Callable[[Preparation], None]
) -> Iterator[FetchedSource]:
    """Yield the source in a temporary directory on the volume, from which the block moves it to the working copy."""
    for abandoned in (job_dir / paths.PREPARATION).glob(f"{_TEMPORARY_PREFIX}*"):
        shutil.rmtree(abandoned, ignore_errors=True)
    temporary = Path(tempfile.mkdtemp(prefix=_TEMPORARY_PREFIX, dir=job_dir / paths.PREPARATION))
    try:
        # The name cannot be guessed, so no link can leave the directory and enter it again by its name.
        (root := temporary / temporary.name).mkdir()
        fetched = SourceFetcher(source, job_dir, environment, report).fetch(root)
        yield fetched
    finally:
        shutil.rmtree(temporary, ignore_errors=True)
    version = f"commit {fetched.commit}" if fetched.commit else fetched.digest[:19]
    logger.info("the source (%s) is in %s", version, job_dir / paths.WORK)


@dataclass(frozen=True, slots=True)
class RevisionRecord:
    """The last update that is complete on the volume."""

    job_uid: str
    number: int


def prepare_revision(
    worker: WorkerEnv, environment: Mapping[str, str], number: int, report: Callable[[Preparation], None]
) -> dict[str, str]:
    """Put the source and packages of an update on the volume unless another pod has, and return their variables.

    Args:
        worker: The pod's configuration, with the source, the command and the packages of the update.
        environment: The environment of the job's programs.
        number: The number of the revision.
        report: Called before packages are installed.

    Raises:
        PreparationError: The source is unusable, or the packages cannot be installed.
        OSError: The volume has failed.
    """
    job_dir = Path(get_job_directory(worker) or "")
    path = job_dir / paths.PREPARATION / "revision.json"
    variables = {}
    with _lock(job_dir / paths.PREPARATION):
        last = read_record(path, RevisionRecord)
        is_installed = last is not None and last.job_uid == worker.job_uid and last.number >= number
        if (source := worker.run.source) is not None:
            copy = WorkCopy(job_dir, worker.job_uid)
            if (record := copy.find_record()) is None:
                raise SourceError(f"the record of the job's source in {path.parent} was deleted. Submit the job again")
            if not is_installed:
                with _fetch_source(source, job_dir, environment, partial(_refuse_to_wait, source)) as fetched:
                    record = copy.update(record, fetched, _identify_run(worker, environment))
            variables = {env.SOURCE_DIGEST: record.digest, env.SOURCE_COMMIT: record.commit}
        if (pip := worker.run.pip) is not None:
            installer = _create_installer(worker, pip, job_dir, environment, report)
            variables |= installer.build_environment(installer.install_once() if is_installed else installer.update())
        elif environment.get(env.PACKAGES_DIGEST):
            variables |= _create_installer(worker, PipConfig(), job_dir, environment, report).build_environment(None)
        if not is_installed:
            record_update(job_dir, build_record(worker.job_uid, worker.run, {**environment, **variables}))
            write_record(path, RevisionRecord(worker.job_uid, number))
    return variables


def _refuse_to_wait(source: SourceConfig, preparation: Preparation) -> None:
    """Fail an update whose ConfigMap or Secret is missing. Waiting would keep the lock from the next update."""
    if preparation.is_blocked:
        name = f"ConfigMap {source.config_map}" if source.config_map else f"Secret {source.secret}"
        raise SourceError(f"{name} of spec.source does not exist or is empty. Create it, and change spec.revision")


def _identify_run(worker: WorkerEnv, environment: Mapping[str, str]) -> RunRecord:
    """Describe the run before its packages are installed. The source digest covers the requirements file's content."""
    pip = worker.run.pip
    requested = json.dumps([sorted(pip.packages), pip.requirements_file] if pip else None)
    record = build_record(worker.job_uid, worker.run, environment)
    return replace(record, packages_digest=hashlib.sha256(requested.encode()).hexdigest())


@contextmanager
def _lock(directory: Path) -> Iterator[None]:
    ensure_directory(directory)
    with file_lock(directory / "lock"):
        yield


@contextmanager
def _raise_on_sigterm(early_signals: Sequence[int]) -> Iterator[None]:
    def stop(*_: object) -> None:
        raise _Terminated

    previous = signal.signal(signal.SIGTERM, stop)
    try:
        if early_signals:
            stop()
        yield
    finally:
        signal.signal(signal.SIGTERM, previous)
