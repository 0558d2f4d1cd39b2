"""A Trainer that resets a weight whenever it resumes. Its first process is killed after two saves."""

import os
import signal
import time
from pathlib import Path

import torch
from transformers import Trainer, TrainingArguments

JOB_DIR = Path(os.environ["DISTTRAIN_JOB_DIR"])


class Model(torch.nn.Linear):
    def forward(self, inputs):
        if trainer.state.global_step == 5 and not (JOB_DIR / "killed").exists():
            while not any(JOB_DIR.glob("checkpoints/*/step-00000004")):  # It is committed in the background.
                time.sleep(0.01)
            (JOB_DIR / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
        return {"loss": super().forward(inputs).square().mean()}


torch.manual_seed(0)
model = Model(4, 1)
optimizer = torch.optim.Adam(model.parameters())
optimizer.register_load_state_dict_post_hook(lambda _: torch.nn.init.zeros_(model.bias))
arguments = TrainingArguments(str(JOB_DIR / "out"), max_steps=8, use_cpu=True, save_strategy="no", report_to=[])
trainer = Trainer(
    model, arguments, train_dataset=[{"inputs": row} for row in torch.randn(64, 4)], optimizers=(optimizer, None)
)
trainer.train()
