"""Gives a pod the job's inputs, and checks the destinations of its outputs before any training depends on them.

The job's first pod lists each input and stores that listing with the job. All pods fetch exactly the listed files, so
a recovery never trains on other data. The listing's digest names the copy, which all jobs on the claim can use.
"""

from __future__ import annotations

import hashlib
import json
import os
import threading
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

from disttrain_contract import env, paths
from disttrain_contract.agent_protocol import Preparation
from disttrain_contract.artifacts import HUB_SCHEME, Artifact, InputVersion
from disttrain_contract.env import ResumePolicy, WorkerEnv
from disttrain_runtime.agent.launching.launch import get_job_directory
from disttrain_runtime.agent.preparation.errors import InputError, OutputError
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.checkpoint.remote.patience import DENIED, OUTAGES, get_denial_seconds
from disttrain_runtime.optional.artifacts.files import PROGRESS_SECONDS, Listing, TransferError
from disttrain_runtime.optional.artifacts.process import MISSING_SECRET, run_transfer
from disttrain_runtime.optional.bucket.preparation import RemotePreparation
from disttrain_runtime.system.durable import ensure_directory, replace_file

DENIAL_SECONDS = 20.0
"""How long a denial is waited out, because the identity of a new pod can take some seconds to work."""
MAX_RETRY_SECONDS = 10.0


def prepare_artifacts(
    worker: WorkerEnv,
    environment: Mapping[str, str],
    report: Callable[[Preparation], None],
    prepare: Callable[[Mapping[str, str]], dict[str, str]],
) -> dict[str, str]:
    """Fetch the inputs, and return the environment for the job's programs.

    `prepare` does the rest of the preparation. It needs the versions of the inputs, which identify the run, and may
    refuse that run before the download has taken its time.

    Raises:
        InputError: An input cannot be fetched.
        OutputError: An output could not be stored.
        OSError: The volume has failed.
    """
    preparer = _Preparer(worker, environment, report)
    for artifact in worker.run.outputs:
        preparer.keep_first(f"output-{artifact.name}", partial(preparer.check_output, artifact))
    listings = {artifact: preparer.find_listing(artifact) for artifact in worker.run.inputs}
    versions = [_describe_version(artifact, listing) for artifact, listing in listings.items()]
    variables = {}
    if versions:
        digest = hashlib.sha256(json.dumps(sorted((each.name, each.digest) for each in versions)).encode()).hexdigest()
        variables = {env.INPUTS_DIGEST: digest, env.INPUT_VERSIONS: json.dumps([asdict(each) for each in versions])}
    result = prepare({**environment, **variables})
    for (artifact, listing), version in zip(listings.items(), versions, strict=True):
        preparer.fetch_input(artifact, listing, version.digest)
    return result


def describe_hub_models(
    worker: WorkerEnv, environment: Mapping[str, str], report: Callable[[Preparation], None]
) -> dict[str, dict[str, str]]:
    """Return how peft would name each model from the Hub at the job's commit, by the folder of that input."""
    preparer = _Preparer(worker, environment, report)
    return {
        str(Path(environment[env.INPUTS_DIR], artifact.name)): {
            "base_model_name_or_path": artifact.uri.removeprefix(HUB_SCHEME),
            "revision": preparer.find_listing(artifact).commit,
        }
        for artifact in worker.run.inputs
        if artifact.is_on_hub and not artifact.uri.startswith(f"{HUB_SCHEME}datasets/")
    }


def _describe_version(artifact: Artifact, listing: Listing) -> InputVersion:
    return InputVersion(
        name=artifact.name,
        digest=listing.compute_digest(artifact.uri)[:32],
        commit=listing.commit,
        files=len(listing.files),
        bytes=sum(file.size for file in listing.files),
    )


@dataclass(frozen=True, slots=True)
class _Preparer:
    worker: WorkerEnv
    environment: Mapping[str, str]
    report: Callable[[Preparation], None]

    def keep_first(self, name: str, create: Callable[[], str]) -> str:
        """Return the text that the job has under a name. The first pod that asks for it calls `create`."""
        worker = self.worker
        job_dir = Path(get_job_directory(worker) or "")
        if not worker.run.checkpoint.directory_outlives_pod:
            remote = RemotePreparation(worker.run.checkpoint.remote or "", job_dir, worker.job_uid, self.report)
            return remote.keep_first(name, create)
        ensure_directory(folder := job_dir / paths.PREPARATION)
        with file_lock(folder / f"{name}.lock"):
            with suppress(FileNotFoundError):
                job_uid, _, text = (folder / name).read_text().partition("\n")
                if job_uid == worker.job_uid:
                    return text
            replace_file(folder / name, f"{worker.job_uid}\n{(text := create())}".encode())
            return text

    def check_output(self, artifact: Artifact) -> str:
        # A job that continues an earlier one may find a part of that job's upload.
        may_have_files = artifact.overwrite or self.worker.run.checkpoint.resume == ResumePolicy.ALWAYS
        try:
            self._transfer("check", artifact, f"checking output {artifact.name}", may_have_files=may_have_files)
        except TransferError as error:
            raise OutputError(f"output {artifact.name} could not be stored, so nothing was trained: {error}") from None
        return "checked"

    def find_listing(self, artifact: Artifact) -> Listing:
        """Return the version of an input that the job's first pod has listed."""
        return Listing.decode(self.keep_first(f"input-{artifact.name}", partial(self._list_input, artifact)))

    def _list_input(self, artifact: Artifact) -> str:
        with _explain_failure(artifact):
            return self._transfer("list", artifact, f"listing input {artifact.name}")

    def fetch_input(self, artifact: Artifact, listing: Listing, digest: str) -> None:
        """Download an input unless the volume has it, and link it into the pod's folder of inputs."""
        store = Path(self.environment.get(env.INPUT_STORE, paths.INPUT_STORE))
        ensure_directory(store)
        # An NFS client would remember that a name was missing, but it lists a folder again.
        if digest not in os.listdir(store):  # noqa: PTH208
            with self._lock_copy(store, digest) as report, _explain_failure(artifact):
                if digest not in os.listdir(store):  # noqa: PTH208
                    arguments = {"listing": listing.encode(), "folder": str(store / digest)}
                    self._transfer("download", artifact, f"fetching input {artifact.name}", report, **arguments)
        ensure_directory(links := Path(self.environment[env.INPUTS_DIR]))
        link = links / f".{uuid.uuid4().hex}"  # The pods of a local run share the folder.
        link.symlink_to(Path(self.environment.get(env.INPUT_STORE, paths.READ_ONLY_INPUT_STORE), digest))
        link.replace(links / artifact.name)

    @contextmanager
    def _lock_copy(self, store: Path, digest: str) -> Iterator[Callable[[Preparation], None]]:
        """Lock a copy, and yield a function for reports. Waiting pods repeat them, as they may be of another job."""
        path = store / f"{digest}.progress"
        is_locked = threading.Event()

        def repeat_reports() -> None:
            while not is_locked.wait(PROGRESS_SECONDS / 2):
                with suppress(OSError):
                    if activity := path.read_text():
                        self.report(Preparation(activity=activity))

        def report(preparation: Preparation) -> None:
            self.report(preparation)
            with suppress(OSError):
                path.write_text(preparation.activity)

        threading.Thread(target=repeat_reports, name="input-progress", daemon=True).start()
        with ExitStack() as stack:
            stack.callback(is_locked.set)
            stack.enter_context(file_lock(store / f"{digest}.lock"))
            is_locked.set()
            stack.callback(path.unlink, missing_ok=True)
            yield report

    def _transfer(
        self,
        action: str,
        artifact: Artifact,
        activity: str,
        report: Callable[[Preparation], None] | None = None,
        **arguments: object,
    ) -> str:
        """Run a transfer, and repeat it for as long as its error may pass."""
        report = report or self.report
        report(Preparation(activity=activity))

        def report_progress(text: str) -> None:
            report(Preparation(activity=f"{activity}: {text}"))

        denied_since = time.monotonic()
        pause = 0.5
        while True:
            try:
                return run_transfer(action, artifact, self.environment, report_progress, **arguments)
            except TransferError as error:
                if error.reason != DENIED:
                    denied_since = time.monotonic()
                may_pass = time.monotonic() - denied_since < min(DENIAL_SECONDS, get_denial_seconds())
                if error.reason not in (*OUTAGES, MISSING_SECRET) and not (error.reason == DENIED and may_pass):
                    raise
                # The operator limits the time of a blocked pod. A source that has been listed is known to exist.
                report(Preparation(activity=f"{activity}: waiting, because {error}", is_blocked=action != "download"))
            time.sleep(pause)
            pause = min(2 * pause, MAX_RETRY_SECONDS)


@contextmanager
def _explain_failure(artifact: Artifact) -> Iterator[None]:
    try:
        yield
    except TransferError as error:
        if error.reason == "IOError":  # A new pod may have a working mount.
            raise OSError(f"input {artifact.name}: {error}") from None
        raise InputError(f"cannot fetch input {artifact.name}: {error}") from None
