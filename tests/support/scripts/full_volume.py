"""Trains a model of 4 MiB. Usage: full_volume.py saves | trainer COPIES, or the entrypoint `build`."""

import os
import sys

import torch

kind = sys.argv[1] if __name__ == "__main__" else "task"
out = os.environ["DISTTRAIN_JOB_DIR"]
torch.manual_seed(0)
layer = torch.nn.Linear(1024, 1024, bias=False)


def build():
    from disttrain_runtime import Task

    data = [(torch.ones(1024), torch.ones(1024))] * 2
    loss = torch.nn.functional.mse_loss
    return Task(model=layer, train_data=data, loss=loss, batch_size=2, steps=60, optimizer=torch.optim.SGD)


if kind == "trainer":
    from transformers import Trainer, TrainingArguments

    class Model(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.layer = layer

        def forward(self, x):
            return {"loss": self.layer(x).square().mean()}

    arguments = TrainingArguments(
        f"{out}/out", max_steps=60, save_steps=10, save_total_limit=1, disable_tqdm=True, use_cpu=True
    )
    trainer = Trainer(model=Model(), args=arguments, train_dataset=[{"x": torch.ones(1024)}] * 256)
    trainer.train()
    for copy in range(int(sys.argv[2])):
        trainer.save_model(f"{out}/model-{copy}")
elif kind == "saves":
    optimizer = torch.optim.SGD(layer.parameters(), lr=0.01)
    for _ in range(60):
        optimizer.zero_grad()
        layer(torch.ones(1024)).sum().backward()
        optimizer.step()
    result = layer.weight.detach().repeat(2, 1)
    torch.save(result, f"{out}/by-path.pt")
    with open(f"{out}/by-file.pt", "wb") as file:
        torch.save(result, file)
    assert all(torch.equal(torch.load(f"{out}/by-{way}.pt"), result) for way in ("path", "file"))
