"""Runs jobs with `disttrain run --local`, and the same scripts with plain torchrun for comparison.

Example:
    with LocalRun(tmp_path, with_fault("kill", 1, 25, "hf_trainer.py"), workers=2, snapshot_steps=7) as run:
        job = run.wait()
    assert_restored(job, repeated_steps=3)
    assert run.digests == reference_digests("hf_trainer.py", ranks=2)
"""

from __future__ import annotations

import fcntl
import hashlib
import json
import os
import re
import signal
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from importlib import metadata
from pathlib import Path
from typing import Any, TypeVar

import psutil

from disttrain.local.directory import read_events, read_job, read_pods
from disttrain.local.kubelet import get_pod_pid
from disttrain_contract import labels, paths
from disttrain_contract.history import Curves, build_curves
from disttrain_runtime.agent.ranks.rank_lookup import identify_rank
from support.harness.warm_python import can_share_imports, run_python, start_python

ROOT = Path(__file__).resolve().parents[3]
SCRIPTS = ROOT / "tests/support/scripts"
"""Training scripts that know nothing of disttrain, and `with_fault.py`, which gives any of them one fault."""
OUT = "$(DISTTRAIN_JOB_DIR)/out"
ONE_POD = {"workers": 1, "processesPerWorker": 2}
"""Two ranks for a test that is not about pods. Each pod imports the script's libraries once."""
CLI = (sys.executable, "-m", "disttrain.cli.main")
WORKER_PYTHON = os.environ.get("TEST_WORKER_PYTHON", sys.executable)
"""The oldest torch has no build for the Python of the CLI, so its tests select another interpreter for the ranks."""
WAIT_SECONDS = 900.0
"""Ends a test that hangs. On a slow and busy machine, each new pod needs a minute to import a framework."""
_FINAL_LINE = re.compile(r"final rank=(\d+) world=\d+ step=\d+ digest=(\w+)")

Raw = dict[str, Any]
T = TypeVar("T")


def build_environment(extra: Mapping[str, str] | None = None) -> dict[str, str]:
    """Return an environment in which `python` is `WORKER_PYTHON` and imports this checkout."""
    sources = os.pathsep.join(str(path) for path in (ROOT, ROOT / "operator", ROOT / "tests", ROOT / "trainer_image"))
    path = f"{Path(WORKER_PYTHON).parent}{os.pathsep}{os.environ['PATH']}"
    defaults = {"PATH": path, "PYTHONPATH": sources, "OMP_NUM_THREADS": "1", "CUDA_VISIBLE_DEVICES": ""}
    return {**os.environ, **defaults, "HF_HUB_OFFLINE": "1", **(extra or {})}


def with_fault(fault: str, rank: int, step: int, script: str | Path, *arguments: str) -> list[str]:
    """Return the command that runs a script with one fault and with `--output-dir $(DISTTRAIN_JOB_DIR)/out`.

    `script` is a name in `SCRIPTS` or an absolute path. The faults are kill, raise, hang, nan, kill-save and none.
    """
    injector = str(SCRIPTS / "with_fault.py")
    return ["python", injector, fault, str(rank), str(step), str(SCRIPTS / script), "--output-dir", OUT, *arguments]


def find_condition(job: Raw, kind: str) -> Raw:
    """Return a condition of a job object, or an empty dictionary."""
    return next((c for c in job.get("status", {}).get("conditions", ()) if c["type"] == kind), {})


def find_warning(job: Raw, kind: str) -> Raw:
    """Return an entry of a job object's `status.warnings`, or an empty dictionary."""
    return next((w for w in job.get("status", {}).get("warnings", ()) if w["type"] == kind), {})


def assert_restored(job: Raw, *, repeated_steps: int) -> None:
    """Assert that all state was restored and checked, and that this many repeated steps had their earlier losses.

    Args:
        job: The job object.
        repeated_steps: The steps between the restored state and the fault, summed over all recoveries. A recovery that
            repeats only one step adds nothing. Derive it from the faults of the test, never from the status.
    """
    exact = find_condition(job, "RecoveryExact")
    found = (exact["status"], exact["reason"], job["status"]["recovery"]["checks"].get("repeatedSteps", 0))
    expected = ("True", "ChecksPassed", repeated_steps) if repeated_steps else ("Unknown", "NoRepeatedSteps", 0)
    assert found == expected, f"expected {expected}, found {found}: {exact['message']}"


def count_repeated_steps(*, restored: int, completed: int) -> int:
    """Return what one recovery adds to `repeated_steps` of `assert_restored`."""
    return completed - restored if completed - restored >= 2 else 0


def parse_digests(log: str) -> dict[int, str]:
    """Return each rank's digest from the lines `final rank=R world=W step=N digest=D`. The last line of a rank wins."""
    return {int(rank): digest for rank, digest in _FINAL_LINE.findall(log)}


class LocalRun:
    """One `disttrain run --local -o json`. The constructor starts it, and leaving the `with` block kills it.

    Args:
        folder: The working directory. The output directory is `folder/job`, so another run in this folder resumes.
        command: The value of `spec.command`.
        snapshot_steps: The steps between snapshots, unless `recovery.fromMemory` is false. None is the product's
            default, which depends on timing. With 1, a recovery has no steps to repeat and compare.
        env: Variables for the CLI, which the workers inherit. They are not part of the spec.
        cli: If given, these arguments describe the job instead of `command` and `spec`.
        spec: Further fields of the spec, such as `workers=2`. A script has a volume unless `checkpoint` is None.
    """

    def __init__(
        self,
        folder: Path,
        command: Sequence[str] = (),
        *,
        snapshot_steps: int | None,
        env: Mapping[str, str] | None = None,
        cli: Sequence[str] | None = None,
        **spec: Any,
    ) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.job_dir = folder / "job"
        self._files = Path(tempfile.mkdtemp(prefix="run-", dir=folder))
        self._previous_uid = (read_job(self.job_dir) or {}).get("metadata", {}).get("uid")
        if cli is None:
            arguments = ["-f", str(self._write_job(command, snapshot_steps, spec))]
        else:
            arguments = [*cli] if snapshot_steps is None else [f"--snapshot-every-steps={snapshot_steps}", *cli]
        with (self._files / "stdout").open("w") as stdout, (self._files / "stderr").open("w") as stderr:
            self.process = start_python(
                [*CLI, "run", "--local", "-o", "json", "--output-dir", str(self.job_dir), *arguments],
                env=build_environment(env), cwd=folder, stdout=stdout, stderr=stderr,
                scripts=[folder / word for word in cli or command], pods=spec.get("workers", 1),
            )  # fmt: skip

    def _write_job(self, command: Sequence[str], snapshot_steps: int | None, spec: Raw) -> Path:
        checkpoint = spec.pop("checkpoint", {})
        spec = {"image": "local", **({"command": [str(word) for word in command]} if command else {}), **spec}
        recovery = dict(spec.get("recovery", {}))
        assert "snapshotEverySteps" not in recovery, "pass the interval as snapshot_steps"
        if snapshot_steps is not None and recovery.get("fromMemory", True):
            recovery["snapshotEverySteps"] = snapshot_steps
        spec["recovery"] = recovery
        if checkpoint is not None:
            spec["checkpoint"] = {"volume": {"size": "1Gi"}, **checkpoint}
        job = {"apiVersion": labels.API_VERSION, "kind": labels.KIND, "metadata": {"name": "job"}, "spec": spec}
        (self._files / "job.json").write_text(json.dumps(job))
        return self._files / "job.json"

    def __enter__(self) -> LocalRun:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        processes = self.list_processes()
        self.process.kill()
        self.process.wait()
        psutil.wait_procs(processes, timeout=10)
        print(self.log[-20_000:])  # pytest shows this if the test fails.

    # Observing

    @property
    def log(self) -> str:
        """Everything on stderr so far: `[rank N] …`, `[agent N] …`, the events and the summary."""
        return (self._files / "stderr").read_text(errors="replace")

    @property
    def digests(self) -> dict[int, str]:
        """The final digest that each rank has printed."""
        return parse_digests(self.log)

    @property
    def job(self) -> Raw:
        """The live job object, or an empty dictionary before the run has written it."""
        job = read_job(self.job_dir)
        return job if job and job["metadata"]["uid"] != self._previous_uid else {}

    @property
    def status(self) -> Raw:
        """The live status."""
        return self.job.get("status", {})

    @property
    def events(self) -> list[Raw]:
        """The events so far, each with `reason`, `message` and `type`."""
        return read_events(self.job_dir) if self.job else []

    @property
    def curves(self) -> Curves:
        """The history of the latest `train()` or `fit()` call, as the dashboard shows it."""
        return build_curves(Path(paths.history_file(self.job_dir)).read_bytes(), self.job["metadata"]["uid"])[-1]

    def condition(self, kind: str) -> Raw:
        """Return a condition of the live status, or an empty dictionary."""
        return find_condition(self.job, kind)

    def warning(self, kind: str) -> Raw:
        """Return a warning of the live status, or an empty dictionary."""
        return find_warning(self.job, kind)

    # Waiting

    def wait_until(self, condition: Callable[[], T], timeout: float = WAIT_SECONDS) -> T:
        """Return the first true result of `condition`. Fail if the run ends or the time passes first."""
        deadline = time.monotonic() + timeout
        while True:
            has_ended = self.process.poll() is not None
            if result := condition():
                return result
            if has_ended or time.monotonic() > deadline:
                cause = f"the run ended with {self.process.returncode}" if has_ended else "timed out"
                raise AssertionError(f"{cause} before the condition held\n{self.status}\n{self.log[-6000:]}")
            time.sleep(0.05)

    def wait_for_log(self, pattern: str, timeout: float = WAIT_SECONDS) -> re.Match[str]:
        """Wait until the log matches a regular expression."""
        return self.wait_until(lambda: re.search(pattern, self.log), timeout)

    def wait_for_step(self, step: int, timeout: float = WAIT_SECONDS) -> None:
        """Wait until the status shows this step or a later one. It is updated about every two seconds."""
        self.wait_until(lambda: self.status.get("progress", {}).get("step", -1) >= step, timeout)

    def wait(self, timeout: float = WAIT_SECONDS) -> Raw:
        """Wait until the run has ended, and return the final job object. The exit code is in `exit_code`."""
        self.wait_until(lambda: self.process.poll() is not None, timeout)
        printed = (self._files / "stdout").read_text()
        assert printed, f"the run ended with {self.exit_code} and printed no job\n{self.log[-6000:]}"
        return json.loads(printed)

    @property
    def exit_code(self) -> int | None:
        """The CLI's exit code, or None while it runs."""
        return self.process.poll()

    # Processes and faults

    def list_processes(self) -> list[psutil.Process]:
        """Return all descendants of the CLI."""
        with suppress(psutil.NoSuchProcess):
            return psutil.Process(self.process.pid).children(recursive=True) if self.exit_code is None else []
        return []

    def find_agent(self, worker: int) -> int | None:
        """Return the PID of a worker's agent, or None if it is not running."""
        if self.job:
            for pod in read_pods(self.job_dir):
                if pod["metadata"]["labels"][labels.WORKER_INDEX] == str(worker) and (pid := get_pod_pid(pod)):
                    with suppress(psutil.NoSuchProcess, IndexError):
                        return psutil.Process(pid).children()[0].pid
        return None

    def find_rank(self, rank: int) -> int | None:
        """Return the PID of the outermost Python process that is this rank, or None if there is none."""
        for process in self.list_processes():
            with suppress(psutil.Error):
                is_python = "python" in Path(process.exe()).name
                if is_python and identify_rank(process.name(), process.environ()) == rank:
                    return process.pid
        return None

    def kill_rank(self, rank: int, number: int = signal.SIGKILL) -> None:
        """Send a signal to a rank, as soon as it exists."""
        os.kill(self.wait_until(lambda: self.find_rank(rank)), number)

    def kill_worker(self, *workers: int, number: int = signal.SIGKILL) -> None:
        """Signal the agents of these workers. SIGKILL loses the pod at once, and SIGTERM deletes it gracefully."""
        for pid in [self.wait_until(lambda worker=worker: self.find_agent(worker)) for worker in workers]:
            os.kill(pid, number)

    def terminate(self) -> None:
        """Send SIGTERM to the CLI, which suspends the job: the ranks may save, and the exit code is 143."""
        self.process.terminate()


def run_reference(script: str | Path, *arguments: str, ranks: int = 2, env: Mapping[str, str] | None = None) -> str:
    """Return the output of an undisturbed `torchrun --nproc-per-node RANKS script --output-dir TEMP ARGUMENTS`.

    The result is cached across test sessions by the script's text, the arguments and the library versions. `script` is
    a name in `SCRIPTS` or an absolute path, and must not import disttrain or local modules, which the key omits.
    """
    path = SCRIPTS / script
    versions = [metadata.version(name) for name in ("torch", "transformers", "accelerate", "lightning")]
    variables = build_environment(env)
    python = [sys.version, WORKER_PYTHON, can_share_imports(variables)]
    key = json.dumps([path.read_text(), arguments, ranks, dict(env or {}), versions, python])
    cache = Path(tempfile.gettempdir()) / f"disttrain-reference-runs-{os.getuid()}"
    cache.mkdir(mode=0o700, exist_ok=True)
    with (cache / hashlib.sha256(key.encode()).hexdigest()).open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)  # Parallel tests wait for the first one instead of repeating its run.
        file.seek(0)
        if output := file.read():
            return output
        with tempfile.TemporaryDirectory() as folder:
            launcher = [WORKER_PYTHON, "-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={ranks}"]
            argv = [*launcher, str(path), "--output-dir", f"{folder}/out", *arguments]
            output = run_python(argv, env=variables, cwd=Path(folder), scripts=[path], timeout=WAIT_SECONDS).stdout
        file.write(output)
        return output


def reference_digests(
    script: str | Path, *arguments: str, ranks: int = 2, env: Mapping[str, str] | None = None
) -> dict[int, str]:
    """Return each rank's final digest in `run_reference`, to compare with `LocalRun.digests`."""
    digests = parse_digests(run_reference(script, *arguments, ranks=ranks, env=env))
    assert len(digests) == ranks, f"the reference run printed {digests}"
    return digests
