"""The model and the data of the programs in this folder. With two ranks, an epoch has 12 steps."""

import hashlib
import os

import torch
from torch import nn

if "PAUSES" in os.environ:
    import pauses  # noqa: F401
if "DAMAGE" in os.environ:
    import damage  # noqa: F401

EPOCHS = 4
BATCH_SIZE = 4


class Net(nn.Module):
    """The loss depends on the random generator, and on each kind of state that a forward pass can change."""

    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Linear(8, 32), nn.Tanh(), nn.Dropout(0.2), nn.Linear(32, 1))
        self.register_buffer("small", torch.zeros(16))
        self.register_buffer("codebook", torch.zeros(512, 64))
        self.teacher = nn.Parameter(torch.zeros(8), requires_grad=False)
        self.extra = 0
        self.own = torch.zeros(())  # It differs between the ranks, and is in no state dict.

    def get_extra_state(self):
        return torch.tensor(self.extra)

    def set_extra_state(self, state):
        self.extra = int(state)

    def forward(self, x, labels):
        self.small += 1
        self.codebook += 1
        self.teacher.data.add_(1)
        self.extra += 1
        self.own = 0.5 * self.own + x.mean()
        offset = self.own + (self.small[0] + self.codebook[0, 0] + self.teacher[0] + self.extra) / 100
        if self.extra == int(os.environ.get("SPIKE_STEP", "0")):
            offset = offset + 100
        return {"loss": nn.functional.mse_loss(self.layers(x) + offset, labels)}


def create_model_and_rows():
    torch.set_num_threads(1)
    torch.manual_seed(0)
    return Net(), [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.randn(96, 8)]


def print_digest(net):
    weights = b"".join(tensor.numpy().tobytes() for tensor in net.state_dict().values())
    print(f"digest={hashlib.sha256(weights).hexdigest()[:16]}\n", end="", flush=True)
