"""Makes the runs of a verification on a cluster. Each is a new job with its own folder, and is deleted afterwards."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from disttrain.sdk import errors, manifest
from disttrain.sdk.cluster import ClusterClient
from disttrain.sdk.job import Job
from disttrain.sdk.run.options import JobOptions, build_base_job
from disttrain.sdk.run.starter import RunStarter
from disttrain.sdk.verify.runner import LOG_FILE, RecordedRun, apply_plan
from disttrain_contract.verification import (
    RECORDS_DIRECTORY,
    RECORDS_SUFFIX,
    RankRecord,
    VerificationPlan,
    decode_records,
)


class ClusterVerifier:
    """Runs a program according to a `VerificationPlan`.

    Args:
        client: The client.
        options: The program, as for `disttrain run`.
        timeout: The most seconds that one run may take.
        on_progress: Called with each message for the user.
    """

    def __init__(
        self, client: ClusterClient, options: JobOptions, timeout: float, on_progress: Callable[[str], None]
    ) -> None:
        self._client = client
        self._options = replace(options, name_prefix="verify")
        self._timeout = timeout
        self._on_progress = on_progress
        self._job = manifest.read(options.filename) if options.filename else build_base_job(options)
        if not isinstance(self._job.get("spec"), dict):
            raise errors.BadInput(f"{options.filename} has no spec")

    def run(self, plan: VerificationPlan, directory: Path) -> RecordedRun:
        """Make one run. This is a `RunFunction`."""
        client = self._client
        directory.mkdir()
        with tempfile.TemporaryDirectory(prefix="disttrain-") as temporary:
            file = Path(temporary, "job.json")
            file.write_text(json.dumps(apply_plan(self._job, plan), default=str))
            job, _ = RunStarter(client, replace(self._options, filename=str(file)), self._on_progress).start()
        try:
            self._on_progress(f"waiting for job {job.name} in namespace {job.namespace}")
            with suppress(errors.TimedOut):
                client.wait_until(job.name, until=lambda current: current.finished, timeout=self._timeout)
            job = client.get_job(job.name)
            (directory / "status.json").write_text(json.dumps(job.raw.get("status") or {}, indent=1))
            return RecordedRun(job, self._download_records(job, directory))
        finally:
            with suppress(errors.NotFound):
                client.delete_job(job.name, with_claim=True)

    def _download_records(self, job: Job, directory: Path) -> list[RankRecord]:
        records = []
        with suppress(errors.NoSuchFile), self._client.open_files(job.name) as files:
            with (directory / LOG_FILE).open("w", encoding="utf-8") as log:
                for line in files.logs():
                    log.write(f"[{line.pod if line.rank is None else f'rank {line.rank}'}] {line.text}\n")
            for entry in files.list(f"/{RECORDS_DIRECTORY}"):
                if entry.path.endswith(RECORDS_SUFFIX):
                    records += decode_records(files.read(entry.path))
        return records
