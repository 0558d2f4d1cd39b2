"""Runs the script of a seed under both launchers, reads what they have left, and asks the judge.

Imports would take most of the time. torchrun and its ranks are therefore forked from a process that has imported the
libraries. That process must not import disttrain, which has to come from the exported copy.
"""

from __future__ import annotations

import hashlib
import json
import multiprocessing
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil  # type: ignore[import-untyped]
import torch
import torch.distributed.run

from benchmarks.checkout import build_environment
from benchmarks.no_harm.generated.judge import Harm, RunRecord, list_harms
from benchmarks.no_harm.generated.recipes import Recipe, draw_recipe
from benchmarks.no_harm.generated.source import write_program

_TIMEOUT_SECONDS = 360
"""The limit for a run, apart from its waits."""
_LIBRARIES = {"trainer": "transformers.trainer", "lightning": "lightning"}
_VARIABLES = {"CUDA_VISIBLE_DEVICES": "", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}


@dataclass(frozen=True, slots=True, kw_only=True)
class SeedResult:
    """The verdict on one script, and the facts that show whether it has tested anything."""

    recipe: Recipe
    harms: Sequence[Harm]
    has_torchrun_failed: bool
    is_killed: bool
    is_protected: bool
    restarts: int
    seconds: float

    @property
    def worse_kinds(self) -> list[str]:
        """The kinds of harm of which the status has not warned."""
        return sorted({harm.kind for harm in self.harms if not harm.has_warning})


def run_seeds(seeds: Sequence[int], product: Path, folder: Path, jobs: int) -> Iterator[SeedResult]:
    """Yield each result as it comes. The files of a seed are in `folder/SEED`."""
    recipes = [draw_recipe(seed) for seed in seeds]
    libraries = sorted({_LIBRARIES[recipe.client] for recipe in recipes if recipe.client in _LIBRARIES})
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torch.distributed.run", "torch._dynamo", *libraries])
    pool = ProcessPoolExecutor(jobs, context, initializer=_set_environment, initargs=(dict(os.environ),))
    try:
        futures = [pool.submit(_compare, recipe, product, folder / str(recipe.seed)) for recipe in recipes]
        for future in as_completed(futures):
            yield future.result()
    finally:
        pool.shutdown(cancel_futures=True)


def _set_environment(variables: dict[str, str]) -> None:
    """Replace the variables of the fork server, which are those of its first caller and of the libraries."""
    os.environ.clear()
    os.environ.update(variables)


def _compare(recipe: Recipe, product: Path, folder: Path) -> SeedResult:
    start = time.monotonic()
    with (
        _start(_run_disttrain, recipe, product, folder / "disttrain") as wait_for_ours,
        _start(_run_torchrun, recipe, product, folder / "torchrun") as wait_for_torchrun,
    ):
        torchrun, ours = wait_for_torchrun(), wait_for_ours()
    undisturbed = torchrun
    if recipe.has_fault and (not torchrun.has_succeeded or list_harms(ours, torchrun, torchrun)):
        with _start(_run_torchrun, recipe.remove_faults(), product, folder / "undisturbed") as wait:
            undisturbed = wait()
    if not undisturbed.has_succeeded:
        raise RuntimeError(f"The script in {folder} fails under torchrun without a fault. Correct the generator.")
    return SeedResult(
        recipe=recipe,
        harms=list_harms(ours, torchrun, undisturbed),
        has_torchrun_failed=not torchrun.has_succeeded,
        is_killed=(folder / "disttrain/events/kill-rank").exists(),
        is_protected=ours.status.get("instrumentation", {}).get("recovery") == "Memory",
        restarts=ours.status.get("recovery", {}).get("count", 0),
        seconds=time.monotonic() - start,
    )


@contextmanager
def _start(
    launch: Callable[[Recipe], None], recipe: Recipe, product: Path, folder: Path
) -> Iterator[Callable[[], RunRecord]]:
    """Start a launcher, and yield a function that waits for it. Leaving the block kills what still runs."""

    def run() -> None:
        os.chdir(folder / "work")
        os.environ.update(build_environment(product) | _VARIABLES)
        os.environ["PATH"] = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        sys.path[:0] = os.environ["PYTHONPATH"].split(os.pathsep)
        with (folder / "log").open("a") as log:
            os.dup2(log.fileno(), 1)
            os.dup2(log.fileno(), 2)
        launch(recipe)

    def wait() -> RunRecord:
        while process.is_alive() and time.monotonic() < deadline:
            time.sleep(0.1)
        return _read_record(folder, product, has_succeeded=process.exitcode == 0)

    write_program(recipe, folder)
    deadline = time.monotonic() + _TIMEOUT_SECONDS + 4 * recipe.wait_seconds
    process = multiprocessing.get_context("fork").Process(target=run)
    process.start()
    try:
        yield wait
    finally:
        if process.is_alive():
            launcher = psutil.Process(process.pid)
            for member in (launcher, *launcher.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    member.kill()
        process.join()


def _run_torchrun(recipe: Recipe) -> None:
    # With a shared store, restarted ranks may read the addresses of the dead ones.
    os.environ["TORCH_DISABLE_SHARE_RDZV_TCP_STORE"] = "1"
    torch.set_num_threads(1)
    torch.distributed.run.main(
        ["--standalone", "--local-addr=127.0.0.1", f"--nproc-per-node={recipe.ranks}", "--max-restarts=3",
         "--log-dir=../launcher", "--start-method=fork", "--run-path", str(Path("train.py").resolve())]
    )  # fmt: skip


def _run_disttrain(recipe: Recipe) -> None:
    with Path("../job.json").open("w") as job:
        os.dup2(job.fileno(), 1)
    os.execv(
        sys.executable,
        [sys.executable, "-m", "disttrain.cli.main", "run", "--local", "--output=json",
         f"--output-dir={Path('../job').resolve()}", f"--workers={recipe.workers}",
         f"--processes-per-worker={recipe.ranks // recipe.workers}",
         *(["--resume-loops"] if recipe.client == "loop" else []), "--", "python", "train.py"],
    )  # fmt: skip


def _read_record(folder: Path, product: Path, *, has_succeeded: bool) -> RunRecord:
    printed = re.findall(r'result: (\{"trials".*?"runtime".*?\})', (folder / "log").read_text(errors="replace"))
    result = json.loads(printed[-1]) if printed else {"trials": [], "runtime": None}
    if result["runtime"] and not Path(result["runtime"]).resolve().is_relative_to(product.resolve()):
        raise RuntimeError(f"The ranks in {folder} have imported {result['runtime']} instead of the copy in {product}.")
    job = (folder / "job.json").read_text() if (folder / "job.json").exists() else ""
    return RunRecord(
        has_succeeded=has_succeeded,
        weights=[trial["weights"] for trial in result["trials"]],
        messages=sum(trial.get("messages", 0) for trial in result["trials"]),
        files=read_files(folder / "work"),
        foreign_rows=frozenset(path.name.partition("-")[2] for path in folder.glob("events/*-other-*")),
        status=json.loads(job)["status"] if job else {},
    )


def read_files(work: Path) -> dict[str, frozenset[str]]:
    """Return the rows of each file. The dated folders of all starts count as one folder."""
    files: dict[str, frozenset[str]] = {}
    for path in work.rglob("*"):
        if path.is_file() and path.suffix not in (".py", ".pyc", ".lock"):
            name = re.sub(r"-\d{8}-\d{6}", "", str(path.relative_to(work)))
            files[name] = files.get(name, frozenset()).union(_read_rows(path))
    return files


def _read_rows(path: Path) -> list[str]:
    if path.parent.name.startswith("checkpoint-") or path.suffix == ".ckpt":
        return []  # The checkpoints of the frameworks contain times and paths.
    try:
        if path.suffix == ".pt":
            weights = [tensor.tolist() for tensor in torch.load(path)["model"].values()]
            return [hashlib.sha256(repr(weights).encode()).hexdigest()]
        if path.suffix == ".json":
            return [f"{key},{value}" for key, value in json.loads(path.read_text()).items()]
        return path.read_text().splitlines()
    except Exception:  # A damaged file has no content, whichever error its reader raises.
        return []
