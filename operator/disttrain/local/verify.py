"""Makes the runs of a verification on this machine.

As on a cluster, the current directory becomes the job's `spec.source`, so each run works in its own copy of it.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Sequence
from pathlib import Path, PurePosixPath
from typing import BinaryIO

from disttrain.local import adapt, runner
from disttrain.sdk.job import Job
from disttrain.sdk.run import archive
from disttrain.sdk.run.draft import set_digest
from disttrain.sdk.run.files import select_files
from disttrain.sdk.run.options import JobOptions, Manifest, apply_options
from disttrain.sdk.verify.runner import LOG_FILE, RecordedRun, apply_plan
from disttrain_contract import paths
from disttrain_contract.verification import RECORDS_DIRECTORY, RECORDS_SUFFIX, VerificationPlan, decode_records


class LocalVerifier:
    """Runs a program according to a `VerificationPlan`.

    Args:
        job: The valid job.
        objects: The other objects in the job's file.
        options: Selects the files to copy.
        timeout: The most seconds that one run may take.
        temporary: A directory that exists until the last run has ended.

    Raises:
        BadInput: The files are too large or cannot be read.
    """

    def __init__(
        self, job: Manifest, objects: Sequence[Manifest], options: JobOptions, timeout: float, temporary: Path
    ) -> None:
        self._job = job
        self._objects = objects
        self._timeout = timeout
        self._archive = temporary / "source.tar.gz"
        self._digest = ""
        source = job["spec"].get("source")
        if not source or "archive" in source:
            files = select_files(options.directory, include=options.include, exclude=options.exclude)
            archive.check_size(files, options.max_upload_bytes)
            self._digest = archive.pack_files(files, self._archive).sha256
            self._job = set_digest(job, self._digest)
            program, *arguments = job["spec"].get("command") or [""]
            if "/" in program and files.find_reason(program):  # Such as the interpreter of a virtual environment.
                self._job["spec"]["command"] = [str(Path(program).absolute()), *arguments]

    def run(self, plan: VerificationPlan, directory: Path) -> RecordedRun:
        """Make one run, and keep only its logs and its status. This is a `RunFunction`."""
        directory.mkdir()
        if self._digest:
            (directory / paths.SOURCES).mkdir()
            shutil.copyfile(self._archive, paths.source_archive(PurePosixPath(directory), self._digest))
        try:
            # With a TMPDIR of its own, the run cannot write to an output directory elsewhere in /tmp.
            with tempfile.TemporaryDirectory() as temporary, (directory / LOG_FILE).open("ab", buffering=0) as log:
                job = apply_options(apply_plan(self._job, plan), JobOptions(env=(f"TMPDIR={temporary}",)))
                local_job = adapt.adapt_job(job, self._objects, directory, os.environ)
                result = runner.run_job(local_job, directory, _LogWriter(log), timeout=self._timeout)
        finally:
            for name in (paths.CHECKPOINTS, paths.PACKAGES, paths.SOURCES, paths.WORK):
                shutil.rmtree(directory / name, ignore_errors=True)
        if result.stop_signal is not None:
            raise KeyboardInterrupt
        files = (directory / RECORDS_DIRECTORY).glob(f"*{RECORDS_SUFFIX}")
        return RecordedRun(Job(result.job), [record for file in files for record in decode_records(file.read_bytes())])


class _LogWriter:
    """A `RunListener` that writes to a file."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file

    def show_notice(self, text: str) -> None:
        self._file.write(f"disttrain: {text}\n".encode(errors="replace"))

    def show_output(self, worker: int, lines: bytes) -> None:
        self._file.write(lines)

    def show_state(self, job: Manifest, new_events: Sequence[Manifest]) -> None:
        for event in new_events:
            self.show_notice(f"{event['reason']}: {event['message']}")
