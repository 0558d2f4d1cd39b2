"""Counts a public program's optimizer steps and kills its last rank once. `first_try` makes the program import this.

The count is the size of a file, because a recovery would set a variable back.
"""

import os
import random
import signal
import time
from pathlib import Path

import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

STEP_SECONDS = 0.2
"""Added to each step before the fault. Otherwise a tiny run would end within the first default snapshot interval."""


def _count_step(*_: object) -> None:
    if int(os.environ["RANK"]) != int(os.environ["WORLD_SIZE"]) - 1:
        return
    with Path(os.environ["FIRST_TRY_COUNTER"]).open("ab") as file:
        file.write(b".")
        remaining = int(os.environ["FIRST_TRY_KILL"]) - file.tell()
    if remaining > 0:
        time.sleep(STEP_SECONDS)
    elif remaining == 0:
        os.kill(os.getpid(), signal.SIGKILL)


register_optimizer_step_post_hook(_count_step)
if os.environ["FIRST_TRY_SEED"]:
    random.seed(0)
    np.random.seed(0)
    torch.manual_seed(0)
