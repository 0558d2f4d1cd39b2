"""A loop whose optimizer and data are in another file. It is killed once, before step 19."""

import hashlib
import os
import signal

import torch
from split_parts import Learner, TwoSources

torch.manual_seed(0)
learner, training_data = Learner(), TwoSources()
for step in range(1, 25):
    if step == 19 and os.environ.get("KILL") and os.environ["TORCHELASTIC_RESTART_COUNT"] == "0":
        os.kill(os.getpid(), signal.SIGKILL)
    learner.learn_from(training_data)
digest = hashlib.sha256(str(learner.model.weight.tolist()).encode()).hexdigest()
print(f"final rank=0 world=1 step={step} digest={digest}")
