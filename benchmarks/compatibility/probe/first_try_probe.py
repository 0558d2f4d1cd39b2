"""Logs a public program's optimizer steps. `first_try` makes the program import this.

The probe keeps nothing in variables, because a recovery would set them back. Each line of its log has the process ID,
the size of the optimizer that has stepped, and a digest of that optimizer's parameters.
"""

import hashlib
import os
import random
import time

import numpy as np
import torch
from torch.optim.optimizer import register_optimizer_step_post_hook


def _log_step(optimizer: torch.optim.Optimizer, *_: object) -> None:
    if int(os.environ["RANK"]) != int(os.environ["WORLD_SIZE"]) - 1:
        return
    weights = b"".join(p.detach().numpy().tobytes() for group in optimizer.param_groups for p in group["params"])
    log = os.open(os.environ["FIRST_TRY_LOG"], os.O_WRONLY | os.O_APPEND)
    os.write(log, f"{os.getpid()} {len(weights)} {hashlib.sha256(weights).hexdigest()}\n".encode())
    os.close(log)
    time.sleep(float(os.environ["FIRST_TRY_SLEEP"]))


register_optimizer_step_post_hook(_log_step)
if os.environ["FIRST_TRY_SEED"]:
    random.seed(0)
    np.random.seed(0)
    torch.manual_seed(0)
