"""Writes the stored runs of a release: `python tests/support/stored_runs/write.py COMMIT`.

It runs each of `CASES` as a local job with the code of that commit and the libraries of this interpreter, and packs
what the jobs have stored into `VERSION.tar.xz` in this folder. Run it once for each release, and never change the
archive of an earlier one. An interrupted run of this script continues with the next case.

Each case is a folder with the programs, the job's directory `job` or its `bucket`, the job file `job.json`, and
`result.json` with the final weights or the status that the job had while it ran.
"""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import time
import tomllib
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

HERE = Path(__file__).resolve().parent
REPOSITORY = HERE.parents[2]
WORK = Path("/tmp/disttrain-stored-runs")
"""Some records have the path of the job's directory, which must say nothing about this machine."""
TIMEOUT_SECONDS = 300


@dataclass(frozen=True)
class Case:
    """A job, and whether it finishes, is stopped near `stop_step` or fails in step 11."""

    end: Literal["finish", "stop", "fail"]
    spec: dict[str, Any]
    stop_step: int = 10


_LOOP = {"command": ["python", "with_loop.py"], "recovery": {"resumeLoops": True}}
_PROGRAMS = {
    "loop": _LOOP,
    "protect": {"command": ["python", "with_protect.py"]},
    "trainer": {"command": ["python", "with_trainer.py"]},
    "lightning": {"command": ["python", "with_lightning.py"]},
    "task": {"entrypoint": "with_task:build"},
    "compression": {**_LOOP, "strategy": {"compression": {"method": "powerSGD"}}},
}
_PRIVACY = {"noiseMultiplier": 1.0, "maxGradNorm": 1.0, "delta": 1e-5}
CASES = {
    **{f"{name}-unfinished": Case("stop", spec) for name, spec in _PROGRAMS.items()},
    **{f"{name}-finished": Case("finish", spec) for name, spec in _PROGRAMS.items()},
    # The first ten steps are not compressed.
    "compression-unfinished": Case("stop", _PROGRAMS["compression"], stop_step=14),
    "loop-snapshot": Case(
        "fail", {**_LOOP, "recovery": {"resumeLoops": True, "snapshotEverySteps": 4, "budget": {"failures": 0}}}
    ),
    "loop-bucket": Case(
        "stop", {**_LOOP, "workers": 2, "processesPerWorker": 1, "checkpoint": {"remote": "file://BUCKET"}}
    ),
    "private-unfinished": Case("stop", {"entrypoint": "with_task:build_private", "strategy": {"privacy": _PRIVACY}}),
}


def main(commit: str) -> None:
    source = WORK / "sources" / commit
    archive = subprocess.check_output(["git", "archive", commit], cwd=REPOSITORY)
    with tarfile.open(fileobj=io.BytesIO(archive)) as files:
        files.extractall(source, filter="data")
    version = tomllib.loads((source / "pyproject.toml").read_text())["project"]["version"]
    for name, case in CASES.items():
        if not (WORK / version / name / "result.json").exists():
            print(f"running {name} with {version}", flush=True)
            run_case(case, source, WORK / version / name)
    pack(WORK / version, HERE / f"{version}.tar.xz")


def run_case(case: Case, source: Path, folder: Path) -> None:
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(HERE / "programs", folder, ignore=shutil.ignore_patterns("__pycache__"))
    spec = {"image": "local", "workers": 1, "processesPerWorker": 2, "checkpoint": {"volume": {"size": "1Gi"}}}
    job = {"apiVersion": "disttrain.dev/v1alpha1", "kind": "DistTrainJob", "metadata": {"name": "job"}}
    text = json.dumps(job | {"spec": spec | case.spec}, indent=1)
    (folder / "job.json").write_text(text.replace("BUCKET", str(folder / "bucket")))
    trigger = folder / {"finish": "none", "stop": "slow", "fail": "fail"}[case.end]
    trigger.touch()
    environment = {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.defpath}",
        "PYTHONPATH": f"{source / 'operator'}{os.pathsep}{source / 'trainer_image'}",
        "HOME": str(WORK / "home"),
        "OMP_NUM_THREADS": "1",
        "CUDA_VISIBLE_DEVICES": "",
        "HF_HUB_OFFLINE": "1",
    }
    log = folder.with_suffix(".log")
    command = [sys.executable, "-m", "disttrain.cli.main", "run", "--local", "--output-dir", "job", "-f", "job.json"]
    result: dict[str, Any] = {}
    with log.open("w") as output:
        process = subprocess.Popen(command, cwd=folder, env=environment, stdout=output, stderr=output)
        try:
            if case.end == "stop":
                result["status"] = wait_for_step(case.stop_step, process, folder, log)
                process.terminate()
            code = process.wait(TIMEOUT_SECONDS)
        finally:
            process.kill()
    if code != {"finish": 0, "stop": 143, "fail": 1}[case.end]:
        sys.exit(f"The job in {folder} has exited with code {code}. See {log}.")
    if case.end == "finish":
        result["weights"] = json.loads(re.findall(r"weights (\[.*\])", log.read_text())[-1])
    trigger.unlink()
    (folder / "job.json").write_text(text)
    (folder / "result.json").write_text(json.dumps(result, indent=1))


def wait_for_step(step: int, process: subprocess.Popen[bytes], folder: Path, log: Path) -> dict[str, Any]:
    """Return the status of the job once it has trained this many steps."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while log.read_text().count("forward pass") < step:
        if process.poll() is not None or time.monotonic() > deadline:
            sys.exit(f"The job in {folder} has not reached step {step}. See {log}.")
        time.sleep(0.05)
    return json.loads((folder / "job/.disttrain/job.json").read_text())["status"]


def pack(runs: Path, target: Path) -> None:
    """Pack the runs without their printed output, whose tracebacks and warnings have the paths of libraries."""
    own_paths = [str(path).encode() for path in (REPOSITORY, sys.prefix, f"{Path.home()}/")]

    def select(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        if member.name.endswith((".log", "__pycache__", "/.disttrain")):
            return None
        if member.isfile() and any(path in (runs / member.name).read_bytes() for path in own_paths):
            sys.exit(f"{runs / member.name} has a path of this machine.")
        return member.replace(uid=0, gid=0, uname="", gname="", deep=False)

    with tarfile.open(target, "w:xz") as files:
        for name in CASES:
            files.add(runs / name, name, filter=select)


if __name__ == "__main__":
    main(*sys.argv[1:])
