"""A plain torch.distributed.pipelining loop with one stage on each rank, and without checkpoint code."""

import argparse
import hashlib
import os
from collections import OrderedDict

import torch
import torch.distributed as dist
from sklearn.datasets import load_digits
from torch import nn
from torch.distributed.pipelining import PipelineStage, Schedule1F1B
from torch.nn import functional

BATCH_SIZE, MICROBATCHES, WIDTH = 64, 4, 128


def build_model() -> nn.Sequential:
    """Return the whole model, whose four layers are divided among the stages."""
    hidden = [nn.Sequential(nn.Linear(size, WIDTH), nn.ReLU(), nn.Dropout(0.1)) for size in (64, WIDTH, WIDTH)]
    return nn.Sequential(*hidden, nn.Linear(WIDTH, 10))


def build_stage(rank: int, num_stages: int) -> nn.Sequential:
    """Return one stage's layers under the names that they have in the whole model."""
    layers = list(build_model().named_children())
    return nn.Sequential(OrderedDict(layers[len(layers) * rank // num_stages : len(layers) * (rank + 1) // num_stages]))


def main() -> None:
    """Train on two to four ranks, and print a digest of the weights of all stages."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=2000)
    args = parser.parse_args()

    device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if torch.cuda.is_available() else "cpu")
    if device.type == "cuda":
        torch.cuda.set_device(device)
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    rank, num_stages = dist.get_rank(), dist.get_world_size()

    digits = load_digits()
    images, labels = torch.tensor(digits.data, dtype=torch.float32) / 16, torch.tensor(digits.target)
    order = torch.Generator().manual_seed(0)  # The first and the last stage must draw the same samples.

    torch.manual_seed(0)
    model = build_stage(rank, num_stages).to(device)
    stage = PipelineStage(model, rank, num_stages, device)
    schedule = Schedule1F1B(stage, MICROBATCHES, loss_fn=functional.cross_entropy)
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.002)

    for step in range(1, args.steps + 1):
        batch = torch.randint(len(labels), (BATCH_SIZE,), generator=order)
        losses: list[torch.Tensor] = []
        optimizer.zero_grad()
        if stage.is_first:
            schedule.step(images[batch].to(device))
        elif stage.is_last:
            schedule.step(target=labels[batch].to(device), losses=losses)
        else:
            schedule.step()
        optimizer.step()
        if losses and step % 100 == 0:
            print(f"step {step}, loss {torch.stack(losses).mean().item():.4f}", flush=True)

    weights = [b""] * num_stages
    dist.all_gather_object(weights, b"".join(each.detach().cpu().numpy().tobytes() for each in model.parameters()))
    if stage.is_first:
        print(f"weights sha256:{hashlib.sha256(b''.join(weights)).hexdigest()}")
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
