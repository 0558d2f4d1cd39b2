"""Runs a script under disttrain and under torchrun at the same time, and reads what each has left."""

from __future__ import annotations

import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from contextlib import redirect_stdout
from dataclasses import asdict, is_dataclass
from pathlib import Path
from typing import Any

import numpy
import torch

from benchmarks.no_harm.compare import Outcome
from benchmarks.no_harm.shapes import Shape
from benchmarks.recovery.systems.base import stop_process_group
from disttrain_runtime.rank.features import ERROR_FILE_VARIABLE
from support.harness.local_run import LocalRun, build_environment

PROGRAMS = {"loop": "Loop", "trainer": "Trainer", "lightning": "Lightning"}
"""The integration that must attach to each script."""
RANKS = 2
_TIMEOUT_SECONDS = 900
_TIMINGS = ("_runtime", "_per_second")


def run_pair(folder: Path, program: str, shape: Shape, *, workers: int = RANKS, **spec: Any) -> tuple[Outcome, Outcome]:
    """Return the outcomes under disttrain and under torchrun. `spec` has further fields for the job."""
    script = str(Path(__file__).with_name(f"{program}_script.py"))
    ours, baseline = folder / "disttrain", folder / "torchrun"
    (baseline / "job").mkdir(parents=True)
    with (baseline / "log").open("w") as log:
        torchrun = subprocess.Popen(
            [sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1",
             f"--nproc-per-node={RANKS}", script],
            env=build_environment(_build_variables(baseline, shape)), cwd=baseline / "job", stdout=log, stderr=log,
            start_new_session=True,
        )  # fmt: skip
    try:
        spec |= {"workers": workers, "processesPerWorker": RANKS // workers}
        problems = _run_job(ours, program, script, shape, spec)
        if torchrun.wait(_TIMEOUT_SECONDS):
            raise RuntimeError(f"{script} has failed under torchrun:\n{(baseline / 'log').read_text()[-6000:]}")
    finally:
        stop_process_group(torchrun)
    return _read_outcome(ours, problems), _read_outcome(baseline, [])


def _build_variables(folder: Path, shape: Shape) -> dict[str, str]:
    return {
        "BENCH_FOLDER": str(folder),
        "BENCH_PID": str(os.getpid()),
        "BENCH_SHAPE": json.dumps(asdict(shape)),
        "GLOO_SOCKET_IFNAME": "lo",
        ERROR_FILE_VARIABLE: str(folder / "errors.jsonl"),
    }


def _run_job(folder: Path, program: str, script: str, shape: Shape, spec: Mapping[str, Any]) -> list[str]:
    """Run the job, and return the signs that it was disturbed or not fully protected."""
    recovery = {"resumeLoops": program == "loop"}
    saved_steps = set()
    variables = _build_variables(folder, shape)
    with (
        redirect_stdout(None),
        LocalRun(folder, ["python", script], env=variables, recovery=recovery, snapshot_steps=None, **spec) as run,
    ):

        def has_ended() -> bool:
            saved_steps.update(int(p.name[5:]) for p in run.job_dir.glob("checkpoints/call-0001/step-" + "[0-9]" * 8))
            return run.exit_code is not None

        run.wait_until(has_ended, _TIMEOUT_SECONDS)
        status = run.wait()["status"]
    if status["state"] != "Succeeded" or status["incarnation"] != 1:
        raise RuntimeError(f"{script} has failed or restarted under disttrain:\n{run.log[-6000:]}")
    errors = Path(variables[ERROR_FILE_VARIABLE])
    problems = list(map(json.loads, errors.read_text().splitlines())) if errors.exists() else []
    if status["instrumentation"]["integration"] != PROGRAMS[program]:
        problems.append(f"the script was not protected: {status['instrumentation']}")
    own_epochs = [shape.epochs] if program == "loop" else shape.save_epochs
    if saved_steps <= {epoch * shape.epoch_steps for epoch in own_epochs}:
        problems.append("the job has made no periodic checkpoint")
    return problems


def _read_outcome(folder: Path, problems: list[str]) -> Outcome:
    ranks: list[dict[str, list[Any]]] = [{} for _ in range(RANKS)]
    for rank, samples in enumerate(ranks):
        for series, values in map(json.loads, (folder / f"rank-{rank}.samples").read_text().splitlines()):
            samples.setdefault(series, []).append(values)
    output_dir = folder / "job/out"
    files = {str(path.relative_to(output_dir)): digest_file(path, folder) for path in sorted(output_dir.rglob("*"))}
    return Outcome(ranks=ranks, files=files, problems=problems)


def digest_file(path: Path, folder: Path) -> str:
    """Return a digest of a file's contents, apart from measured times and the name of the run's folder."""
    if path.is_dir():
        return "directory"
    if path.suffix in (".pt", ".pth", ".ckpt", ".bin"):
        contents = torch.load(path, weights_only=False)
    else:
        contents = json.loads(path.read_text()) if path.suffix == ".json" else path.read_bytes()
    return hashlib.sha256(repr(_normalize(contents)).replace(str(folder), "").encode()).hexdigest()[:16]


def _normalize(value: Any) -> Any:
    if isinstance(value, torch.Tensor | numpy.ndarray):
        return value.dtype, value.tolist()
    if is_dataclass(value):
        return _normalize(asdict(value))
    if isinstance(value, Mapping):
        return {key: _normalize(item) for key, item in value.items() if not str(key).endswith(_TIMINGS)}
    return list(map(_normalize, value)) if isinstance(value, list | tuple) else value
