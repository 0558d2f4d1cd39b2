"""Runs a script unchanged, and holds the write of its result until a second after the script has ended.

    python with_held_result.py ENDING script.py [its arguments]

In the first start, the weights are then overwritten, and the process does as ENDING says. It can `return`, `raise`,
call `_exit` or `exec`, be killed (`kill`), `list` the checkpoints or train `again`. With `broken`, the write fails.
"""

import errno
import os
import re
import runpy
import signal
import sys
import threading
import time
from pathlib import Path

import torch.distributed as dist

from disttrain_runtime.rank.connection import get_connection
from disttrain_runtime.recovery import result, sync

ENDING = sys.argv[1]
IS_FIRST = os.environ["DISTTRAIN_INCARNATION"] == "1"
WEIGHTS_FILE = re.compile(r"\.writing-0+(28|40)-\w{8}/model\.\w+$")  # The last steps of the scripts.
has_ended, weights = threading.Event(), []


def report(text):
    print(f"{text}\n", end="", flush=True)


def hold_write(event, arguments):
    is_write = event == "open" and arguments[2] & os.O_WRONLY and WEIGHTS_FILE.search(str(arguments[0]))
    if is_write and threading.current_thread() is not threading.main_thread():
        if has_ended.wait(20):
            report("the result is written after the script")
        time.sleep(1)
        if ENDING == "broken":
            raise OSError(errno.EIO, os.strerror(errno.EIO))


result.MIN_BACKGROUND_RESULT_BYTES = 0
sync.CALL_LISTENERS.append(lambda points: weights.extend(points.client.list_weights()))
if IS_FIRST:
    sys.addaudithook(hold_write)
if ENDING == "again":
    dist.init_process_group("gloo")
    dist.init_process_group = dist.destroy_process_group = lambda *_: None
sys.argv = sys.argv[2:]
runpy.run_path(sys.argv[0], run_name="__main__")
for weight in weights:
    weight.data.zero_()
has_ended.set()
if ENDING == "again":
    runpy.run_path(sys.argv[0], run_name="__main__")
elif not IS_FIRST:
    pass
elif ENDING == "raise":
    raise KeyError("after training")
elif ENDING == "_exit":
    os._exit(0)
elif ENDING == "exec":
    os.execlp("true", "true")
elif ENDING == "kill":
    report(f"the exit state is {get_connection().heartbeat.exit_state.name}")
    os.kill(os.getpid(), signal.SIGKILL)
elif ENDING == "list":
    found = Path(os.environ["DISTTRAIN_JOB_DIR"]).glob("checkpoints/*/*-*")
    report(f"the script finds {[path.name for path in found]}")
