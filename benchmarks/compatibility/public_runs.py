"""Runs one public program under torchrun or under disttrain, and reads what it has computed."""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import psutil  # type: ignore[import-untyped]

SNAPSHOT_STEPS = 5
_STEP_SECONDS = 0.1
"""Added to each step of a job, so that a tiny program does not end before its fault arrives."""
_TIMEOUT_SECONDS = 300


@dataclass(frozen=True)
class Program:
    """A public program, and how to run it.

    Attributes:
        name: The repository.
        version: The repository's commit.
        changes: How it differs from the published program, apart from its size and data.
        command: The script and its arguments.
        weights: A glob pattern for the program's checkpoints. All their tensors are compared.
        fault: The number of optimizer calls after which it is killed or stopped.
        ranks: The number of ranks.
        needs_seed: Whether the program sets no seed, so that all runs get one from outside.
        has_own_loop: Whether its job needs `--resume-loops`.
    """

    name: str
    version: str
    changes: str
    command: str
    weights: str
    fault: int
    ranks: int = 1
    needs_seed: bool = False
    has_own_loop: bool = True


@dataclass(frozen=True)
class Run:
    """What a run has left.

    Attributes:
        has_succeeded: Whether its last launcher has exited with 0 in time.
        steps: The number of steps that each process of the last rank has made, in the order of their starts.
        weights: Digests of the final parameters of each optimizer, and of each tensor in the program's checkpoints.
        recovery_exact: The status of the job's condition `RecoveryExact`.
    """

    has_succeeded: bool
    steps: Sequence[int]
    weights: Mapping[str, str]
    recovery_exact: str | None = None


def run_control(program: Program, folder: Path) -> Run:
    """Run a new copy of the program under torchrun without a fault. `folder` is beside the program's `src/`."""
    _copy_program(program, folder)
    launcher = ["torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={program.ranks}"]
    return _read_run(program, folder, _launch(program, folder, launcher))


def run_job(program: Program, folder: Path, fault: str) -> Run:
    """Run a new copy of the program as a local job, with the fault "kill" or "stop". A stopped job is started again."""
    _copy_program(program, folder)
    launcher = [
        "disttrain.cli.main", "run", "--local", "--output=json", f"--output-dir={folder / 'job'}",
        f"--processes-per-worker={program.ranks}", f"--snapshot-every-steps={SNAPSHOT_STEPS}",
        *["--resume-loops"] * program.has_own_loop, "--", "python",
    ]  # fmt: skip
    exit_code = _launch(program, folder, launcher, _STEP_SECONDS, fault)
    if fault == "stop":
        exit_code = _launch(program, folder, launcher, _STEP_SECONDS)
    report = (folder / "stdout").read_text()
    conditions = json.loads(report)["status"]["conditions"] if report else []
    exact = next((row["status"] for row in conditions if row["type"] == "RecoveryExact"), None)
    return _read_run(program, folder, exit_code, exact)


def _copy_program(program: Program, folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(folder.parent / "src", folder / "src", ignore=shutil.ignore_patterns(".git"))
    script = folder / "src" / shlex.split(program.command)[0]
    script.write_text(re.sub(r"(?m)^import ", "import first_try_probe\nimport ", script.read_text(), count=1))
    (folder / "steps").touch()


def _launch(program: Program, folder: Path, launcher: Sequence[str], sleep: float = 0, fault: str = "") -> int:
    paths = [str(Path(__file__).with_name("probe")), str(folder / "src"), os.environ.get("PYTHONPATH", "")]
    environment = os.environ | {
        "PATH": os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]]),
        "PYTHONPATH": os.pathsep.join(paths),
        "HF_HUB_OFFLINE": "1",
        "GLOO_SOCKET_IFNAME": "lo",
        "FIRST_TRY_LOG": str(folder / "steps"),
        "FIRST_TRY_SLEEP": str(sleep),
        "FIRST_TRY_SEED": "1" if program.needs_seed else "",
    }
    arguments = [sys.executable, "-m", *launcher, *shlex.split(program.command)]
    with (folder / "stdout").open("w") as stdout, (folder / "stderr").open("a") as stderr:
        process = subprocess.Popen(
            arguments, cwd=folder / "src", env=environment, stdin=subprocess.DEVNULL, stdout=stdout, stderr=stderr
        )
    deadline = time.monotonic() + _TIMEOUT_SECONDS
    try:
        while process.poll() is None and time.monotonic() < deadline:
            if fault and len(calls := _read_calls(folder)) >= program.fault:
                if fault == "kill":
                    os.kill(int(calls[-1][0]), signal.SIGKILL)
                else:
                    process.terminate()
                fault = ""
            time.sleep(0.05)
    finally:
        if process.poll() is None:
            root = psutil.Process(process.pid)
            for member in (root, *root.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    member.kill()
    return process.wait()


def _read_calls(folder: Path) -> list[list[str]]:
    return [line.split() for line in (folder / "steps").read_text().splitlines()]


def _read_run(program: Program, folder: Path, exit_code: int, recovery_exact: str | None = None) -> Run:
    calls = _read_calls(folder)
    # In a program with several optimizers, the first one counts the steps.
    processes = [process for process, size, _ in calls if size == calls[0][1]]
    steps = [processes.count(process) for process in dict.fromkeys(processes)]
    weights = {f"optimizer of {size} bytes": digest for _, size, digest in calls}
    saved = {} if exit_code else _read_checkpoints(program, folder / "src")
    return Run(not exit_code, steps, weights | saved, recovery_exact)


def _read_checkpoints(program: Program, source: Path) -> dict[str, str]:
    import torch
    from safetensors.torch import load_file

    def list_tensors(name: str, value: Any) -> Iterator[tuple[str, str]]:
        if isinstance(value, torch.Tensor):
            yield name, hashlib.sha256(value.detach().numpy().tobytes()).hexdigest()
        elif isinstance(value, Mapping):
            for key, item in value.items():
                yield from list_tensors(f"{name}/{key}", item)

    # The newest file of each name counts, because each start may create a numbered or dated folder.
    files = {file.name: file for file in sorted(source.glob(program.weights), key=lambda file: file.stat().st_mtime)}
    sys.path.insert(0, str(source))  # A checkpoint may contain the program's own classes.
    try:
        contents = {
            name: load_file(file) if file.suffix == ".safetensors" else torch.load(file, weights_only=False)
            for name, file in files.items()
        }
    finally:
        sys.path.remove(str(source))
    return dict(list_tensors("", contents))
