"""Runs `hf_trainer.py`. Rank 1 dies while rank 0 is in the forward pass of step 6."""

import gc
import os
import runpy
import signal
import time
from pathlib import Path

from transformers import Trainer

from disttrain_runtime.rank.runtime import RankRuntime

compute_loss = Trainer.compute_loss


def compute_loss_with_fault(trainer, *args, **kwargs):
    loss = compute_loss(trainer, *args, **kwargs)
    marker = Path(os.environ["DISTTRAIN_JOB_DIR"], f"fault-{trainer.args.process_index}")
    if trainer.state.global_step == 5 and not marker.exists():
        marker.touch()
        if trainer.args.process_index == 1:
            while not marker.with_name("fault-0").exists():
                time.sleep(0.01)
            os.kill(os.getpid(), signal.SIGKILL)
        runtime = next(item for item in gc.get_objects() if type(item) is RankRuntime)
        while not runtime.is_aborted():
            time.sleep(0.01)
        loss.register_hook(lambda _: print("backward pass in a failed group"))
    return loss


Trainer.compute_loss = compute_loss_with_fault
runpy.run_path(str(Path(__file__).with_name("hf_trainer.py")), run_name="__main__")
