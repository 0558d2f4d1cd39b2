"""A model with the 421 modules of a Llama and the 1,162 tensors of its AdamW, but with only 1 MB of state.

After each step, rank zero logs the number of functions that its training thread has called.
"""

import argparse
import os
import sys
import time

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler
from transformers import LlamaConfig, LlamaModel, Trainer, TrainerCallback, TrainingArguments

parser = argparse.ArgumentParser()
parser.add_argument("client", choices=["loop", "trainer"])
parser.add_argument("steps", type=int)
parser.add_argument("log")
OPTIONS = parser.parse_args()
# The variables of the script would be a part of its state.
vars(sys).update(calls=0, step_log=os.open(OPTIONS.log, os.O_WRONLY | os.O_CREAT | os.O_APPEND))


class Model(torch.nn.Module):
    """Sleeps instead of running its layers."""

    def __init__(self) -> None:
        super().__init__()
        sizes = {"hidden_size": 16, "intermediate_size": 32, "num_attention_heads": 2, "num_hidden_layers": 32}
        self.body = LlamaModel(LlamaConfig(vocab_size=64, **sizes))

    def forward(self, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        """Return a loss that depends on all weights."""
        time.sleep(0.05)
        return {"loss": (torch.cat([each.view(-1) for each in self.parameters()]) - labels.mean()).square().mean()}


def _count_call(_: object, event: str, __: object) -> None:
    sys.calls += event in ("call", "c_call")


def _log_step() -> None:
    if os.environ["RANK"] == "0":
        os.write(sys.step_log, f"{sys.calls}\n".encode())
        sys.setprofile(_count_call)


class _LogStep(TrainerCallback):
    def on_step_end(self, *_: object, **__: object) -> None:
        _log_step()


def train() -> None:
    """Train with the chosen client."""
    torch.manual_seed(0)
    model, rows = Model(), [{"labels": row} for row in torch.randn(4 * OPTIONS.steps, 4)]
    if OPTIONS.client == "trainer":
        arguments = TrainingArguments(
            f"{OPTIONS.log}.out", max_steps=OPTIONS.steps, per_device_train_batch_size=2, save_strategy="no",
            logging_strategy="no", use_cpu=True, report_to=[], disable_tqdm=True, ddp_find_unused_parameters=False,
        )  # fmt: skip
        Trainer(model, arguments, train_dataset=rows, callbacks=[_LogStep()]).train()
        return
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    for batch in DataLoader(rows, 2, sampler=DistributedSampler(rows)):
        model(**batch)["loss"].backward()
        optimizer.step()
        optimizer.zero_grad()
        _log_step()
    dist.destroy_process_group()


if __name__ == "__main__":
    train()
