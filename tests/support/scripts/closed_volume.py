"""Makes the job's folder read-only in step 7 of 10, and leaves its result to the job's checkpoints.

Usage: closed_volume.py loop | protect | trainer | lightning WAIT_SECONDS
"""

import os
import subprocess
import sys

import torch

kind, folder = sys.argv[1], os.environ["DISTTRAIN_JOB_DIR"]
data = [{"x": torch.ones(2)}] * 10


class Model(torch.nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += 1
        if self.calls == 7:
            os.environ["_DISTTRAIN_VOLUME_WAIT_SECONDS"] = sys.argv[2]
            subprocess.run(["mount", "--bind", "-o", "ro", folder, folder], check=True)
        return {"loss": super().forward(x).square().mean()}


model = Model(2, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)


def train(batch):
    optimizer.zero_grad()
    model(**batch)["loss"].backward()
    optimizer.step()


if kind == "loop":
    for batch in data:
        train(batch)
elif kind == "protect":
    from disttrain_runtime import protect

    with protect(model=model, optimizer=optimizer) as session:
        for batch in data[session.step :]:
            train(batch)
            session.end_step()
elif kind == "trainer":
    from transformers import Trainer, TrainingArguments

    arguments = TrainingArguments("out", max_steps=10, save_strategy="no", disable_tqdm=True, use_cpu=True)
    Trainer(model=model, args=arguments, train_dataset=data).train()
else:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = model

        def training_step(self, batch):
            return self.model(**batch)

        def configure_optimizers(self):
            return optimizer

    trainer = lightning.Trainer(max_epochs=1, accelerator="cpu", logger=False, enable_checkpointing=False)
    trainer.fit(Module(), torch.utils.data.DataLoader(data))
