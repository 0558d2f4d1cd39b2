"""Logs each step, and holds the ranks where a test injects a fault. Importing this module does that.

PAUSES lists STEP:SIGNAL. The first time that a rank of the job completes that step, it waits for SIGTERM or SIGKILL.
With STEP:FILE, it waits until the job's directory has a file named `go`.
"""

import os
import signal
import time
from pathlib import Path

from disttrain_runtime.rank.heartbeat import STEP_LISTENERS


def is_stopping():
    return signal.getsignal(signal.SIGTERM).__self__.stop_requested


def has_arrived(awaited):
    if awaited == "FILE":
        return Path(os.environ["DISTTRAIN_JOB_DIR"], "go").exists()
    return awaited == "SIGTERM" and is_stopping()


def pause(step, _):
    awaited = dict(entry.split(":") for entry in os.environ["PAUSES"].split()).get(str(step))
    marker = Path(os.environ["DISTTRAIN_JOB_DIR"], f"paused-{step}-{os.environ['RANK']}")
    if waits := awaited and not marker.exists():
        marker.mkdir()
    print(f"completed step {step} in incarnation {os.environ['DISTTRAIN_INCARNATION']}\n", end="", flush=True)
    while waits and not has_arrived(awaited):
        time.sleep(0.05)
    if is_stopping():  # The ranks agree on their last step in the background, and must not reach the next pause.
        time.sleep(0.5)


STEP_LISTENERS.append(pause)
