"""The part of `disttrain verify` that runs in the ranks. No other job imports it.

- `recorder` records the losses, batches and weights of each step. It does not use the state that recovery tracks, so
  that it notices state that recovery has missed.
- `placement` chooses the steps of the faults, and `faults` injects them.
- `write_guard` keeps the program from changing files outside its scratch directory.
- `files` has the records, and the markers with which the ranks wait for each other.
"""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable
from pathlib import Path

from disttrain_contract import env
from disttrain_contract.verification import PLAN_VARIABLE, RecordKind, decode_plan
from disttrain_runtime.optional.verification.files import RecordFiles
from disttrain_runtime.optional.verification.write_guard import guard_writes
from disttrain_runtime.rank.import_hooks import when_imported


def install(on_exit: Callable[[Callable[[], None]], object] = atexit.register) -> None:
    """Carry out the job's plan in this process. `on_exit` registers a function to call when the program has ended."""
    plan = decode_plan(os.environ[PLAN_VARIABLE])
    files = RecordFiles(Path(os.environ[env.JOB_DIR]))
    if files.has_all_markers(RecordKind.LIMIT):
        os._exit(0)  # This is a later program of a shell line, which would expect a finished model.
    guard_writes(files, plan.writable)

    def start_recorder(_torch: object) -> None:
        from disttrain_runtime.optional.verification.recorder import StepRecorder

        recorder = StepRecorder(plan, files)
        recorder.attach()
        on_exit(recorder.record_end)

    when_imported("torch", start_recorder)
