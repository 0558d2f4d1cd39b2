"""Runs the script of a recipe under one launcher, with the stop or the resize that the recipe has.

Imports would take most of the time. Both launchers are therefore forked from the servers of `warm_python`, which have
imported torch and the script's framework.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import psutil  # type: ignore[import-untyped]

from benchmarks.no_harm.generated.judge import RunRecord
from benchmarks.no_harm.generated.recipes import TIME_SCALE, Recipe
from benchmarks.no_harm.generated.records import read_record
from benchmarks.no_harm.generated.source import write_program
from disttrain_contract.time_limits import TIME_SCALE_VARIABLE
from support.harness import warm_python
from support.harness.local_run import CLI, build_environment

Launcher = Callable[[Recipe, Path], list[str]]
"""Returns the command that runs `train.py`, given the folder of the run."""

_TIMEOUT_SECONDS = 200
"""The limit for one launch, apart from its waits."""
_VARIABLES = {
    "GLOO_SOCKET_IFNAME": "lo",
    TIME_SCALE_VARIABLE: str(TIME_SCALE),
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",  # Otherwise torchrun's new ranks may read the addresses of dead ones.
}
_starting = threading.Lock()
"""Keeps two threads from starting the same server."""


def run_script(launcher: Launcher, recipe: Recipe, folder: Path) -> RunRecord:
    """Write the script into a new folder, run it to its end, and return what it has left."""
    write_program(recipe, folder)
    exit_code = _launch(launcher, recipe, folder)
    if (folder / "events/signalled").exists() and exit_code is not None:
        ranks = 3 - recipe.ranks if recipe.sizing else recipe.ranks
        exit_code = _launch(launcher, replace(recipe, ranks=ranks), folder)
        if exit_code and recipe.sizing:  # A job may refuse a size if it can still continue with the old one.
            (folder / "events/refused").touch()
            exit_code = _launch(launcher, recipe, folder)
    return read_record(folder, exit_code, is_exact=recipe.is_exact)


def _launch(launcher: Launcher, recipe: Recipe, folder: Path) -> int | None:
    """Run a launcher, and stop it if the script asks for that. Return its exit code, or None after a timeout."""
    warm_python.is_enabled = True
    work, environment = folder / "work", build_environment(_VARIABLES)
    with _starting, (folder / "log").open("a") as log, (folder / "job.json").open("w") as job:
        process = warm_python.start_python(
            launcher(recipe, folder), env=environment, cwd=work, stdout=log if launcher is build_torchrun else job,
            stderr=log, scripts=[work / "train.py"],
        )  # fmt: skip
    deadline = time.monotonic() + _TIMEOUT_SECONDS + 4 * recipe.wait_seconds
    try:
        while process.poll() is None and time.monotonic() < deadline:
            if (folder / "events/stop-once").exists() and not (folder / "events/signalled").exists():
                process.terminate()
                (folder / "events/signalled").touch()
            time.sleep(0.05)
        return process.poll()
    finally:
        if process.poll() is None:
            root = psutil.Process(process.pid)
            for member in (root, *root.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    member.kill()
        process.wait()


def build_torchrun(recipe: Recipe, folder: Path) -> list[str]:
    """Return the command for torchrun."""
    return [
        sys.executable, "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1",
        f"--nproc-per-node={recipe.ranks}", f"--max-restarts={3 * recipe.has_fault}", f"--log-dir={folder}/launcher",
        "train.py",
    ]  # fmt: skip


def build_disttrain(recipe: Recipe, folder: Path) -> list[str]:
    """Return the command for a local job."""
    return [
        *CLI, "run", "--local", "--output=json", f"--output-dir={folder}/job", f"--workers={recipe.workers}",
        f"--processes-per-worker={recipe.ranks // recipe.workers}", f"--snapshot-every-steps={recipe.snapshot_steps}",
        *(["--resume-loops"] if recipe.client == "loop" else []), "--", "python", "train.py",
    ]  # fmt: skip
