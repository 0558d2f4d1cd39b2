"""Refuses a changed run before its ranks start, so that the user does not wait for imports and downloads first.

Rank zero repeats the check when it claims the volume, and that result counts. This one only saves time.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from disttrain_contract.env import InstrumentationLevel, RunConfig
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_contract.features import DISABLE_VARIABLE
from disttrain_contract.messages import Failure
from disttrain_runtime.checkpoint.previous_run import check_previous_run, read_record
from disttrain_runtime.errors import RunChangedError
from disttrain_runtime.run_record import RunRecord

WAIT_SECONDS = 2.0
"""How long the ranks wait for the result. A volume that is slower must not delay them further."""


def may_be_refused(run: RunConfig, environment: Mapping[str, str]) -> bool:
    """Return whether the ranks would load the checkpoints of an earlier job, as far as the job's settings tell."""
    return run.instrumentation == InstrumentationLevel.FULL and not environment.get(DISABLE_VARIABLE)


def start_check(job_dir: Path, run: RunRecord, policy: str) -> asyncio.Future[Failure | None]:
    """Return a future with the failure of a run that the resume policy refuses, or with None."""
    loop = asyncio.get_running_loop()
    result: asyncio.Future[Failure | None] = loop.create_future()

    def finish(failure: Failure | None) -> None:
        if not result.done():
            result.set_result(failure)

    def read() -> None:
        failure = _find_refusal(job_dir, run, policy)
        with suppress(RuntimeError):  # The event loop is closed.
            loop.call_soon_threadsafe(finish, failure)

    try:
        threading.Thread(target=read, daemon=True).start()  # The exit of the agent would wait for an executor.
    except RuntimeError:  # The pod has reached its limit of processes, which the start of the ranks reports.
        finish(None)
    loop.call_later(WAIT_SECONDS, finish, None)
    return result


def _find_refusal(job_dir: Path, run: RunRecord, policy: str) -> Failure | None:
    try:
        # Without a record, the files may be a script's own, which no policy covers.
        with suppress(OSError):
            if read_record(job_dir) is not None:
                check_previous_run(job_dir, run, policy)
    except RunChangedError as error:
        code = int(ExitCode.USER_ERROR)
        return Failure(rank=0, local_rank=0, exit_code=code, failure_class=FailureClass.RUN_CHANGED, message=str(error))
    return None
