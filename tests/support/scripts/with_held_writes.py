"""Runs a script unchanged, and holds the write of its checkpoint's large files until training has made two more steps.

    python with_held_writes.py MODE script.py [its arguments]

In the first start, a checkpoint is requested after step 11, unless MODE is `small`. That mode instead lets files of any
size be written from the snapshot. With `discard`, the first copy for a checkpoint is discarded, and with `flip`, one
weight of the last rank is wrong in it. With `broken`, the first write of a large file finds the volume broken.
"""

import errno
import os
import re
import runpy
import sys
import threading
import time

from disttrain_runtime.checkpoint import deferred_files
from disttrain_runtime.rank.heartbeat import STEP_LISTENERS
from disttrain_runtime.recovery.snapshots import taker
from disttrain_runtime.recovery.sync import points as sync
from disttrain_runtime.recovery.sync.actions import SyncActions

MODE = sys.argv[1]
IS_FIRST = os.environ["DISTTRAIN_INCARNATION"] == "1"
LARGE_FILE = re.compile(r"\.writing-0*(\d+)-\w{8}/((adapter_)?model\.\w+|optimizer\.pt)$")
calls, faults = [], [MODE] * IS_FIRST


def report(text):
    print(f"{text}\n", end="", flush=True)


def has_fault(name):
    return name in faults and faults.pop()


def hold_write(event, arguments):
    is_write = event == "open" and arguments[2] & os.O_WRONLY
    if not is_write or threading.current_thread() is threading.main_thread():
        return
    if match := LARGE_FILE.search(str(arguments[0])):
        if has_fault("broken"):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        deadline = time.monotonic() + 20
        while MODE != "small" and IS_FIRST and calls[-1].point.step < int(match[1]) + 2 and time.monotonic() < deadline:
            time.sleep(0.05)
        report(f"a thread writes {match[2]} of step {match[1]} after {calls[-1].point.step - int(match[1])} more steps")


def request_save(step, _):
    if step == 11 and IS_FIRST and MODE != "small" and os.environ["RANK"] == "0":
        calls[-1].requests.add(sync.Request.SAVE)


def start_snapshot(actions, *, is_for_save=False):
    if is_for_save:
        report(f"step {actions.point.step} is saved from a copy in the background")
        if int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1:
            if has_fault("flip"):
                actions.point.client.list_weights()[0].data[500, 500] *= -1
            if has_fault("discard"):
                faults.append("discard now")
    return real_start(actions, is_for_save=is_for_save)


real_start, SyncActions.start_snapshot = SyncActions.start_snapshot, start_snapshot
is_intact = taker._is_copy_intact
taker._is_copy_intact = lambda *arguments: not has_fault("discard now") and is_intact(*arguments)
if MODE == "small":
    deferred_files.MIN_DEFERRED_BYTES = 0
sync.CALL_LISTENERS.append(lambda points: calls.append(points.actions))
STEP_LISTENERS.append(request_save)
sys.addaudithook(hold_write)
sys.argv = sys.argv[2:]
runpy.run_path(sys.argv[0], run_name="__main__")
