"""Slows down the checkpoints of a script or a task, and lets a test pause its steps. Importing it does that.

The folder in CONTROL has the switches. While `slow-N` or `slow-all` exists, the files of that step keep being written
without an end. `pause-N` holds the ranks after step N until it is deleted or they receive SIGTERM.
"""

import os
import re
import signal
import sys
import time
from pathlib import Path

from disttrain_runtime.rank.heartbeat import STEP_LISTENERS
from disttrain_runtime.recovery.sync import points as sync

CONTROL = Path(os.environ["CONTROL"])


def delay_write(event, arguments):
    if event == "open" and (draft := re.search(r"\.writing-0*([1-9]\d*)-\w{8}/", str(arguments[0]))):
        while any((CONTROL / f"slow-{name}").exists() for name in (draft[1], "all")):
            Path(os.devnull).write_bytes(bytes(200_000))  # An agent extends the time of a save that makes progress.
            time.sleep(0.1)


def pause(step, _):
    print(f"step {step} of attempt {os.environ['DISTTRAIN_INCARNATION']}\n", end="", flush=True)
    while (CONTROL / f"pause-{step}").exists() and not signal.getsignal(signal.SIGTERM).__self__.stop_requested:
        time.sleep(0.05)


def build_task():
    from support.tasks.basic import build

    return build(steps=30, width=100_000, batch_size=4)


sync.SLOW_WRITE_SECONDS = 0
sys.addaudithook(delay_write)
STEP_LISTENERS.append(pause)
