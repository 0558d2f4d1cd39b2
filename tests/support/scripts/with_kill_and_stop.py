"""Runs a script unchanged, and counts its backward passes, so that it works with any optimizer.

    python with_kill_and_stop.py KILL STOP script.py

In the first start, the last rank is killed before its backward pass number KILL. In the second, its pod is asked to
stop before its pass number STOP. Rank zero prints a line for each pass.
"""

import os
import runpy
import signal
import sys
import time
from pathlib import Path

import torch

START = int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))
IS_LAST = int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1
KILL, STOP = int(sys.argv[1]), int(sys.argv[2])
_backward = torch.autograd.backward
_count = 0


def backward(*args, **kwargs):
    """Inject the fault that is due, and run the backward pass."""
    global _count
    if torch.overrides.has_torch_function(args[:1]):  # A tensor subclass calls this function again.
        return _backward(*args, **kwargs)
    _count += 1
    if IS_LAST and (START, _count) == (0, KILL):
        os.kill(os.getpid(), signal.SIGKILL)
    if IS_LAST and (START, _count) == (1, STOP):
        os.kill(int(Path(os.environ["DISTTRAIN_HEARTBEAT_FILE"]).parts[2]), signal.SIGTERM)  # /proc/AGENT/fd/NUMBER
        time.sleep(2)
    _backward(*args, **kwargs)
    if os.environ["RANK"] == "0":
        print(f"\nstart {START} has made pass {_count}", flush=True)
    return None


torch.autograd.backward = backward
sys.argv = sys.argv[3:]
sys.path[0] = str(Path(sys.argv[0]).resolve().parent)
runpy.run_path(sys.argv[0], run_name="__main__")
