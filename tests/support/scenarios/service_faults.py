"""Takes a job through a start, an upload and a restore while its bucket and its token service have passing errors.

The agent's preparation and file thread, the rank's `CheckpointStore` and its mirror process are the real ones. No
model is trained, and no operator restarts anything, so any error that reaches the top counts as a lost job.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from unittest import mock

from disttrain_contract.env import CheckpointConfig, RunConfig, WorkerEnv
from disttrain_runtime.agent.launching.launch import get_job_directory
from disttrain_runtime.checkpoint.manifest import VerifiedCheckpoint
from disttrain_runtime.checkpoint.remote.store import PART_BYTES
from disttrain_runtime.checkpoint.sharing import CheckpointFile
from disttrain_runtime.checkpoint.store import CheckpointStore
from disttrain_runtime.checkpoint.volume import CheckpointReader
from disttrain_runtime.config import JobIdentity, RankInfo, WorkerConfig
from disttrain_runtime.optional.bucket.file_sync import FileSync
from disttrain_runtime.optional.bucket.preparation import RemotePreparation
from disttrain_runtime.rank.reporting import Reporter
from disttrain_runtime.run_record import build_record
from support.checkpoints import CheckpointDir
from support.fakes.bucket import BUCKET_ERRORS, CLOUD_VARIABLES, CUT, ERROR_IN_SUCCESS, TOKEN_ERRORS, FakeBucket, Fault

URL = "s3://bucket/team/mnist"
RUN = RunConfig(command=("train",), checkpoint=CheckpointConfig(every_steps=1, remote=URL, is_remote_only=True))
PHASES = ("start", "upload", "restore")
MAX_SECONDS = 5.0
_REQUESTS = ("", "^GET [^?]*$", "^PUT ", "partNumber", "list-type", "weights|/data")
Schedule = dict[str, list[Fault]]


@contextmanager
def use_fake_bucket(folder: Path) -> Iterator[FakeBucket]:
    """Make a new `FakeBucket` the only cloud that this process and its children know."""
    others = {name: value for name, value in os.environ.items() if not CLOUD_VARIABLES.match(name)}
    with FakeBucket(folder) as bucket, mock.patch.dict(os.environ, others | bucket.env, clear=True):
        yield bucket


def draw_schedule(seed: int) -> Schedule:
    """Return one or two faults for each phase, each of a few requests or of up to `MAX_SECONDS`."""
    draw = random.Random(seed)

    def draw_fault() -> Fault:
        kind = draw.choice(draw.choice([[*TOKEN_ERRORS], [*BUCKET_ERRORS], [CUT, CUT, ERROR_IN_SUCCESS]]))
        fault = Fault(kind, count=draw.randint(1, 6), seconds=draw.choice([0, draw.uniform(0, MAX_SECONDS)]))
        if kind in TOKEN_ERRORS or kind == ERROR_IN_SUCCESS:
            return replace(fault, skip=draw.choice([0, 0, 1]) if kind in TOKEN_ERRORS else 0)
        pattern = draw.choice(_REQUESTS)
        return replace(fault, pattern=pattern, skip=draw.randrange(2 if pattern else 40))

    return {phase: [draw_fault() for _ in range(draw.randint(1, 2))] for phase in PHASES}


class Pod:
    """A pod of one rank that has only the bucket."""

    def __init__(self, folder: Path, incarnation: int) -> None:
        self.worker = WorkerEnv(
            job="mnist", job_uid="uid", namespace="team", pod_name="", pod_uid="", pod_ip="", node_name="", workers=1,
            worker_index=0, operator_url="", checkpoint_mount=str(folder / f"pod-{incarnation}"), run=RUN,
        )  # fmt: skip
        self.job_dir = Path(get_job_directory(self.worker))
        self.job_dir.mkdir(parents=True)
        self.preparation = RemotePreparation(URL, self.job_dir, "uid", lambda _: None)
        self.identity = JobIdentity(job="mnist", job_uid="uid", incarnation=incarnation)
        config = WorkerConfig(rank_info=RankInfo(), identity=self.identity, run=RUN, job_dir=self.job_dir)
        self.store = CheckpointStore(config, mock.Mock(Reporter))
        self.files: FileSync | None = None

    def start(self) -> VerifiedCheckpoint | None:
        """Get the job's files as the agent does, and return the checkpoint that rank 0 finds."""
        self.files = FileSync(self.worker, lambda: None)
        self.files.join(self.identity.incarnation, 0, 1, build_record("uid", RUN, {}), needs_files=True)
        self._wait_for_files(lambda: self.files.ready_incarnation)
        self.store.join(self.identity)
        self.checkpoints = CheckpointDir(self.store.volume, self.store.claim())
        return self.store.find(self.store.volume, self.checkpoints.expected, _verify)[0].verified

    def finish(self) -> None:
        """Wait for the uploads as the last rank and then the agent do."""
        self.store.remote.wait_for_uploads()
        self.files.close(is_result=True)
        self._wait_for_files(lambda: self.files.is_closed)

    def close(self) -> None:
        self.store.remote.stop_uploads()
        if self.files is not None:
            self.files.is_closed = True

    def _wait_for_files(self, is_done) -> None:
        deadline = time.monotonic() + 300
        while not is_done():
            assert time.monotonic() < deadline, self.files.problem
            time.sleep(0.02)
        assert self.files.failure is None, self.files.failure


def _verify(path: Path, *_: object) -> VerifiedCheckpoint:
    with CheckpointReader(path) as reader:
        manifest, digest = reader.read_manifest()
        return VerifiedCheckpoint(manifest, digest, {entry.name: reader.read(entry.name) for entry in manifest.files})


def run_schedule(schedule: Schedule, folder: Path) -> None:
    """Raise an exception if the job would fail or lose something."""
    weights = random.Random(0).randbytes(4099) * (PART_BYTES // 4000)  # Two parts, in which no block repeats in place.
    with use_fake_bucket(folder / "cloud") as bucket:
        first, second = Pod(folder, 1), Pod(folder, 2)
        try:
            bucket.faults = schedule["start"]
            (first.job_dir / "work").mkdir()
            (first.job_dir / "work" / "train.py").write_text("source")
            first.preparation.upload_prepared()
            assert first.start() is None
            bucket.faults = schedule["upload"]
            (first.job_dir / "result.txt").write_text("result")
            first.checkpoints.commit(
                7, {"weights.bin": CheckpointFile([weights]), "state": CheckpointFile([b"{}"])}, framework="other"
            )
            first.store.upload(7, is_new=True)
            first.finish()
            bucket.faults = schedule["restore"]
            os.environ["AWS_ROLE_SESSION_NAME"] = "second"  # The new pod has no token yet.
            assert second.preparation.download_prepared()
            restored = second.start()
            assert restored is not None and restored.files == {"weights.bin": weights, "state": b"{}"}
            assert (second.job_dir / "result.txt").read_text() == "result"
            assert (second.job_dir / "work" / "train.py").read_text() == "source"
        finally:
            first.close()
            second.close()
