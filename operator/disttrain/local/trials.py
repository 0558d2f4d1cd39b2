"""Runs the trials of `disttrain tune --local`, each as one `disttrain run --local` with its own directory."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from disttrain.local.directory import is_in_use, read_job
from disttrain.sdk.errors import BadInput, NotFound
from disttrain.sdk.job import Job


class LocalTrialClient:
    """The `TrialClient` of this machine. A job exists for as long as the file `NAME.json` does.

    Args:
        directory: Holds the manifest, the log and the output directory of each trial of one study.
        namespace: The namespace of the search's job, which has no effect.
    """

    def __init__(self, directory: Path, namespace: str) -> None:
        directory.mkdir(parents=True, exist_ok=True)
        self.namespace = namespace
        self.location = str(directory)
        self._directory = directory
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def submit(self, job: Mapping[str, Any]) -> None:
        """Start a job."""
        name = job["metadata"]["name"]
        self._get_file(name).touch(mode=0o600)  # The job's environment may contain credentials.
        self._get_file(name).write_text(json.dumps(job))
        self._start(name)

    def list_jobs(self) -> list[Job]:
        """Return all jobs, and continue the ones that have stopped with an earlier tuner."""
        jobs = [self.get_job(file.stem) for file in sorted(self._directory.glob("*.json"))]
        for job in jobs:
            if not job.finished:
                self._start(job.name)
        return jobs

    def get_job(self, name: str) -> Job:
        """Return a job.

        Raises:
            NotFound: It does not exist.
            BadInput: Its run has ended without a result, as when the job cannot run on this machine.
        """
        if not self._get_file(name).exists():
            raise NotFound(f"job {name} does not exist", status=404)
        code = self._processes[name].poll() if name in self._processes else None
        job = Job(read_job(self._directory / name) or json.loads(self._get_file(name).read_text()))
        if code is not None and not job.finished:
            raise BadInput(
                f"the run of {name} has ended with exit code {code} and without a result",
                hint=f"see {self._get_file(name, '.log')}, and run the command again to continue the search",
            )
        return job

    def delete_job(self, name: str) -> None:
        """Stop a job, and keep its files."""
        self._get_file(name).unlink(missing_ok=True)
        if name in self._processes:
            self._processes[name].terminate()
            self._processes[name].wait()

    def close(self) -> None:
        """Let the running jobs save, and wait until they have stopped."""
        for process in self._processes.values():
            process.terminate()
        for process in self._processes.values():
            process.wait()

    def _get_file(self, name: str, suffix: str = ".json") -> Path:
        return self._directory / f"{name}{suffix}"

    def _start(self, name: str) -> None:
        if name in self._processes or is_in_use(self._directory / name):
            return
        # No other study uses this directory, so its checkpoints are the trial's own.
        command = [sys.executable, "-m", "disttrain.cli.main", "run", "--local", "--checkpoint-resume=IfUnchanged"]
        command += [f"--filename={self._get_file(name)}", f"--output-dir={self._directory / name}"]
        with self._get_file(name, ".log").open("ab") as log:
            self._processes[name] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
            )
