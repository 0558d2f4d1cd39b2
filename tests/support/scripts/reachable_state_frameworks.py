"""Trainer or Lightning with a Sobol engine, a simulator, a gradient hook with state and an optimizer in a hook."""

import argparse
import hashlib

import gymnasium
import torch
from flat_library import NoisyShift
from planned_faults import reach
from torch import nn
from torch.distributed.optim import _apply_optimizer_in_backward


class Smoothing:
    mean = 0.0

    def __call__(self, gradient):
        self.mean = 0.8 * self.mean + gradient
        return self.mean


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        self.first, self.last = nn.Linear(3, 8), nn.Linear(8, 3)
        self.last.weight.register_hook(Smoothing())
        _apply_optimizer_in_backward(torch.optim.Adagrad, self.first.parameters(), {"lr": 0.1})
        self._ddp_params_and_buffers_to_ignore = ["first.weight", "first.bias"]  # DDP would need a GPU to step them.
        self.engine = torch.quasirandom.SobolEngine(3, scramble=True, seed=0)
        self.environment = gymnasium.make("Pendulum-v1")
        self.noise = NoisyShift()
        self.calls = 0

    def forward(self, inputs):
        if not self.calls:
            self.environment.reset(seed=0)
        self.calls += 1
        reach(self.calls)
        inputs = self.noise(inputs) + self.engine.draw(4) + torch.tensor(self.environment.step([0.5])[0])
        return {"loss": (self.last(self.first(inputs).tanh()) - inputs).square().mean()}


parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("framework")
args = parser.parse_args()
torch.manual_seed(0)
model = Model()
optimizer = torch.optim.AdamW([*model.last.parameters(), model.noise.shift], 0.02)
rows = [{"inputs": row} for row in torch.randn(88, 3)]
if args.framework == "trainer":
    from transformers import Trainer, TrainingArguments

    options = TrainingArguments(
        args.output_dir, per_device_train_batch_size=4, max_steps=21, save_strategy="no", use_cpu=True
    )
    Trainer(model, options, train_dataset=rows, optimizers=(optimizer, None)).train()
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

    trainer = lightning.Trainer(max_steps=21, default_root_dir=args.output_dir, enable_checkpointing=False)
    trainer.fit(Module(), torch.utils.data.DataLoader(rows, 4))
digest = hashlib.sha256(str([parameter.tolist() for parameter in model.parameters()]).encode()).hexdigest()
print(f"\nfinal rank=0 world=1 step=21 digest={digest}", flush=True)
