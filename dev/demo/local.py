"""The demo without a cluster: runs the same job with `disttrain run --local`, where containers cannot start."""

from __future__ import annotations

import importlib.util
import os
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from dev.access import REPOSITORY
from dev.cluster.progress import print_line
from dev.demo.watcher import ENTRYPOINT, DemoOutcome, JobWatcher
from disttrain.local.directory import DEFAULT_PARENT, read_events, read_job, read_pods
from disttrain.local.kubelet import get_pod_pid
from disttrain.sdk import Event, EventOccurred, Job, JobUpdated, Update

OUTPUT_DIR = DEFAULT_PARENT / "demo"
"""Relative to the repository."""
LOG_FILE = "demo.log"
POLL_SECONDS = 0.1
ANNOUNCEMENT = (
    "This demo therefore uses `disttrain run --local`, which runs the same operator and agents as local processes.\n\n"
    "disttrain demo: 1. install PyTorch, 2. train through a NaN and a kill\n"
)


def run_local_demo(manifest: str, name: str, obstacle: str) -> DemoOutcome:
    """Train the job in the file `manifest`, kill one of its workers, and return what happened."""
    print_line(f"No cluster is available: {obstacle}\n{ANNOUNCEMENT}")
    _install_training_packages()
    directory = REPOSITORY / OUTPUT_DIR
    shutil.rmtree(directory, ignore_errors=True)  # Otherwise the job would resume from an earlier demo.
    directory.mkdir(parents=True)
    arguments = ["run", "--local", "-f", manifest, "--entrypoint", ENTRYPOINT, "--output-dir", str(OUTPUT_DIR)]
    print_line(f"$ PYTHONPATH=examples disttrain {' '.join(arguments)}")
    with (
        (directory / LOG_FILE).open("w") as log,
        subprocess.Popen(
            [sys.executable, "-m", "disttrain.cli.main", *arguments],
            cwd=REPOSITORY, env=_build_environment(), stdout=log, stderr=subprocess.STDOUT,
        ) as process,
    ):  # fmt: skip
        run = LocalRunSource(process, directory)
        try:
            return JobWatcher(run, name, run.kill_worker, method="kill -9").run()
        except Exception, SystemExit:
            process.terminate()
            raise


def _install_training_packages() -> None:
    """Add torch to the virtual environment, which lacks it because the demo on a cluster has it in the image."""
    if not all(importlib.util.find_spec(name) for name in ("torch", "sklearn")):
        command = ["make", "--no-print-directory", ".venv/.training-ready"]
        if code := subprocess.run(command, cwd=REPOSITORY, check=False).returncode:
            raise SystemExit(code)


def _build_environment() -> dict[str, str]:
    def prepend(directory: Path, name: str) -> str:
        return os.pathsep.join(filter(None, (str(directory), os.environ.get(name))))

    return os.environ | {
        "PATH": prepend(Path(sys.executable).parent, "PATH"),
        "PYTHONPATH": prepend(REPOSITORY / "examples", "PYTHONPATH"),
        "CUDA_VISIBLE_DEVICES": "",  # Three workers would need three GPUs.
    }


class LocalRunSource:
    """Follows a local run through the files in its output directory."""

    def __init__(self, process: subprocess.Popen[bytes], directory: Path) -> None:
        self._process = process
        self._directory = directory

    def watch(self, name: str) -> Iterator[Update]:
        """Yield the job and its new events until the run has ended. Raises SystemExit if the job has not finished."""
        seen = 0
        has_ended = False
        while not has_ended:
            has_ended = self._process.poll() is not None
            events = read_events(self._directory)
            yield from (EventOccurred(Event(event)) for event in events[seen:])
            seen = len(events)
            # The ranks' final reports may arrive after the job has finished.
            if (job := read_job(self._directory)) is not None and (has_ended or not Job(job).finished):
                yield JobUpdated(Job(job))
            time.sleep(POLL_SECONDS)
        log = (self._directory / LOG_FILE).read_text(errors="replace")
        raise SystemExit(f"the run of {name} ended with exit code {self._process.returncode}:\n{log[-2000:]}")

    def kill_worker(self, name: str) -> None:
        """Kill the worker with this pod name."""
        for pod in read_pods(self._directory):
            if pod["metadata"]["name"] == name and (pid := get_pod_pid(pod)) is not None:
                os.kill(pid, signal.SIGKILL)
