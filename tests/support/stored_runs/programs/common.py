"""The model and the data of the stored runs. With two ranks, an epoch has 8 steps.

Nothing here draws from a normal distribution, whose values depend on the processor. A file named `slow` in the working
directory leaves time to stop the run, and one named `fail` makes step 11 raise an error.
"""

import json
import os
import time
from pathlib import Path

import torch
from torch import nn

EPOCHS = 3
BATCH_SIZE = 2


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(4, 16), nn.Tanh(), nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 1))

    def forward(self, x, labels):
        report("forward pass")
        time.sleep(0.5 * Path("slow").exists())
        noise = torch.rand(x.shape) / 4  # The result depends on the random generator.
        return {"loss": nn.functional.mse_loss(self.layers(x + noise), labels)}


def report(text):
    if os.environ["RANK"] == "0":
        print(f"{text}\n", end="", flush=True)


def create_model_and_rows():
    torch.set_num_threads(1)
    torch.manual_seed(0)
    net = Net()
    with torch.no_grad():
        for weight in net.parameters():
            weight.copy_(torch.randint(-64, 64, weight.shape) / 256)
    rows = torch.randint(-64, 64, (32, 4)) / 64
    return net, [{"x": x, "labels": x.sum(0, keepdim=True)} for x in rows]


def fail_if_asked(step):
    if step == 11 and Path("fail").exists():
        raise RuntimeError("the file `fail` exists")


def report_weights(net):
    report(f"weights {json.dumps([round(weight.double().norm().item(), 7) for weight in net.parameters()])}")
