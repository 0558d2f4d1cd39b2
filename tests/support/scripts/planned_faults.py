"""Gives a script one fault in each incarnation, at points that the script names. Without FAULTS it does nothing.

FAULTS="1@7 0,1@eval12 pod@17" kills rank 1 at point 7 in the first incarnation, and two ranks at point eval12 in the
second. In the third, the ranks wait at point 17 for the test to kill their pod.
"""

import os
import signal
import time

import torch.distributed as dist


def count_restarts():
    return int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0"))


def reach(point):
    ranks, _, planned = "".join(os.environ.get("FAULTS", "").split()[count_restarts() :][:1]).partition("@")
    time.sleep(0.1 if planned else 0)  # Checkpoints are committed in the background before the fault.
    if planned != str(point):
        return
    if ranks == "pod":
        time.sleep(0.5)  # The step history reaches the volume in the background.
        print("fault: waiting for the loss of the pod", flush=True)
        time.sleep(3600)
    try:
        if "," in ranks:  # The first failure would end the slower ones before their own.
            dist.barrier()
    finally:
        if os.environ["RANK"] in ranks.split(","):
            os.kill(os.getpid(), signal.SIGKILL)
