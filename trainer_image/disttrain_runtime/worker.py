"""The program of a rank that trains a `Task`. The agent starts it, but torchrun or a shell can as well.

    torchrun --nproc-per-node 2 -m disttrain_runtime.worker --entrypoint digits.task:build -- --epochs 3

It reads the configuration, builds the task, runs `TaskTrainer` and turns the outcome into an exit code.
"""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack

import torch

from disttrain_contract import env as contract
from disttrain_contract.exits import ExitCode, from_signal
from disttrain_contract.verification import PLAN_VARIABLE
from disttrain_runtime import instrumentation
from disttrain_runtime.config import from_command_line, from_env
from disttrain_runtime.distributed.rendezvous import select_device
from disttrain_runtime.distributed.reverse_lookups import disable_reverse_lookups
from disttrain_runtime.errors import EntrypointError, TrainingStopped, WorkerError
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.rank.reporting import configure_logging
from disttrain_runtime.rank.runtime import RankRuntime
from disttrain_runtime.system.process import process_name, set_process_name
from disttrain_runtime.task.loop.entrypoint import build_task
from disttrain_runtime.task.loop.loop import TaskTrainer
from disttrain_runtime.task.rng import RngStream, reseed

_KEEP_ALIVE: list[object] = []
"""Objects that must live until `leave`, because the destructor of a failed process group can wait for dead peers."""


def main(argv: Sequence[str], env: Mapping[str, str]) -> int:
    """Run one rank and return its exit code."""
    try:
        config = from_env(env) if contract.RUN in env and not argv else from_command_line(argv, env)
        if not config.run.entrypoint:
            raise EntrypointError("the job has no entrypoint. A job with a command does not use this worker")
    except (WorkerError, ValueError, TypeError) as error:
        sys.stderr.write(f"{type(error).__name__}: {error}\n")
        return ExitCode.USER_ERROR
    configure_logging(use_root_logger=False)
    set_process_name(process_name(config.rank_info.rank))
    runtime = RankRuntime(config, Heartbeat.from_env(env), prints_failures=True)
    try:
        with ExitStack() as on_exit:  # `leave` does not run exit handlers.
            if PLAN_VARIABLE in env:
                from disttrain_runtime.optional import verification

                verification.install(on_exit.callback)
            return _run(runtime)
    except KeyboardInterrupt:
        return from_signal(signal.SIGINT)
    except BaseException as error:
        _KEEP_ALIVE.append(error)  # The traceback keeps the frames and their variables alive.
        return ExitCode.STOPPED if isinstance(error, TrainingStopped) else runtime.report_failure(error)


def _run(runtime: RankRuntime) -> int:
    """Build the task before the rendezvous, so that a mistake in it is reported without waiting for other ranks."""
    make_deterministic()
    disable_reverse_lookups()
    if contract.RUN in os.environ:  # These features read the variables that an agent sets.
        instrumentation.install_for_task()
    _build_trainer(runtime).run()
    return ExitCode.DONE


def _build_trainer(runtime: RankRuntime) -> TaskTrainer:
    run = runtime.config.run
    device = select_device(runtime.config.rank_info)
    if device.type == "cuda":
        torch.cuda.set_device(device)  # A plain "cuda" in the task's code or kernels then means this device.
    reseed(run.seed, RngStream.BUILD, 0, 0)
    trainer = TaskTrainer(build_task(run.entrypoint or "", run.args), runtime, device)
    _KEEP_ALIVE.append(trainer)
    return trainer


def make_deterministic() -> None:
    """Enable deterministic algorithms on the CPU, where they cost next to nothing. On a GPU they would cost speed."""
    if torch.cuda.is_available():
        return
    torch.use_deterministic_algorithms(True, warn_only=True)
    # Filling new memory costs time in every step, and matters only to a program that reads memory that it never wrote.
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]


def leave(exit_code: int) -> None:
    """Exit without running destructors, which could wait for dead peers."""
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(exit_code)


if __name__ == "__main__":
    leave(main(sys.argv[1:], os.environ))
