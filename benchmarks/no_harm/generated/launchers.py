"""Runs the script of a recipe under one launcher, with the stop or the resize that the recipe has.

Imports would take most of the time. torchrun and its ranks are therefore forked from the calling process, which has
imported the libraries. That process must not import disttrain, which has to come from the exported copy.
"""

from __future__ import annotations

import multiprocessing
import os
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import psutil  # type: ignore[import-untyped]
import torch
import torch.distributed.run

from benchmarks.checkout import build_environment
from benchmarks.no_harm.generated.judge import RunRecord
from benchmarks.no_harm.generated.recipes import TIME_SCALE, Recipe
from benchmarks.no_harm.generated.records import read_record
from benchmarks.no_harm.generated.source import write_program

Launcher = Callable[[Recipe], None]

_TIMEOUT_SECONDS = 200
"""The limit for one launch, apart from its waits."""
_VARIABLES = {"CUDA_VISIBLE_DEVICES": "", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}


def run_script(launcher: Launcher, recipe: Recipe, product: Path, folder: Path) -> RunRecord:
    """Write the script into a new folder, run it to its end, and return what it has left."""
    write_program(recipe, folder)
    exit_code = _launch(launcher, recipe, product, folder)
    if (folder / "events/signalled").exists() and exit_code is not None:
        ranks = 3 - recipe.ranks if recipe.sizing else recipe.ranks
        exit_code = _launch(launcher, replace(recipe, ranks=ranks), product, folder)
        if exit_code and recipe.sizing:  # A job may refuse a size if it can still continue with the old one.
            (folder / "events/refused").touch()
            exit_code = _launch(launcher, recipe, product, folder)
    return read_record(folder, product, exit_code, is_exact=recipe.is_exact)


def _launch(launcher: Launcher, recipe: Recipe, product: Path, folder: Path) -> int | None:
    """Run a launcher, and stop it if the script asks for that. Return its exit code, or None after a timeout."""

    def run() -> None:
        os.chdir(folder / "work")
        os.environ.update(build_environment(product) | _VARIABLES)
        os.environ.pop("PYTHONHASHSEED", None)
        os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        sys.path[:0] = os.environ["PYTHONPATH"].split(os.pathsep)
        with (folder / "log").open("a") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        launcher(recipe)

    deadline = time.monotonic() + _TIMEOUT_SECONDS + 4 * recipe.wait_seconds
    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    try:
        while process.is_alive() and time.monotonic() < deadline:
            if (folder / "events/stop-once").exists() and not (folder / "events/signalled").exists():
                process.terminate()
                (folder / "events/signalled").touch()
            time.sleep(0.05)
        return process.exitcode
    finally:
        if process.is_alive():
            root = psutil.Process(process.pid)
            for member in (root, *root.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    member.kill()
        process.join()


def launch_torchrun(recipe: Recipe) -> None:
    """Run `train.py` under torchrun, in this process."""
    # With a shared store, restarted ranks may read the addresses of the dead ones.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    torch.set_num_threads(1)
    os.register_at_fork(after_in_child=torch.default_generator.seed)  # A new process would have a seed of its own.
    restarts = 3 if recipe.has_fault else 0
    # A forked rank stays until all have ended, so its peers would not notice that it has left too early.
    start = [] if recipe.uneven == "broken" else ["--start-method=fork", "--run-path"]
    torch.distributed.run.main(
        ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={recipe.ranks}", f"--max-restarts={restarts}",
         "--log-dir=../launcher", *start, str(Path("train.py").resolve())]
    )  # fmt: skip


def launch_disttrain(recipe: Recipe) -> None:
    """Replace this process with a local job that runs `train.py`."""
    # An import of the variable's name would load the installed disttrain into this process.
    os.environ["_DISTTRAIN_TIME_SCALE"] = str(TIME_SCALE)
    with Path("../job.json").open("w") as job:
        os.dup2(job.fileno(), 1)
    os.execv(
        sys.executable,
        [sys.executable, "-m", "disttrain.cli.main", "run", "--local", "--output=json",
         f"--output-dir={Path('../job').resolve()}", f"--workers={recipe.workers}",
         f"--processes-per-worker={recipe.ranks // recipe.workers}", f"--snapshot-every-steps={recipe.snapshot_steps}",
         *(["--resume-loops"] if recipe.client == "loop" else []), "--", "python", "train.py"],
    )  # fmt: skip
