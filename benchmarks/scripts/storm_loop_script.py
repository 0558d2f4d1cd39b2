"""A plain DDP loop with dropout, shuffled epochs, loader workers, a schedule and an average of the weights.

It has no checkpoint code and imports no disttrain.
"""

from __future__ import annotations

import hashlib
import itertools
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

from benchmarks.faults.scripts import imitation
from benchmarks.scripts import workload


def augment(samples: list[tuple[torch.Tensor, ...]]) -> torch.Tensor:
    """Return a batch that depends on the random state of the loader worker."""
    imitation.read_data()
    tokens = torch.stack([sample[0] for sample in samples])
    return (tokens + torch.randint(workload.VOCABULARY, ())) % workload.VOCABULARY


def imitate_device(layer: nn.Module, _: object) -> None:
    """Sleep where a GPU would compute, and imitate its faults."""
    time.sleep(2 * workload.PASS_SECONDS)
    imitation.check_device()
    imitation.damage_weight(layer.weight)


def train(model: nn.Module, average: AveragedModel, last_step_file: Path) -> None:
    """Train until the step in a file, which may appear during training."""
    wrapper = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-4)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingWarmRestarts(optimizer, 500)
    dataset = TensorDataset(workload.build_sequences())
    sampler: DistributedSampler[tuple[torch.Tensor, ...]] = DistributedSampler(dataset)
    loader = DataLoader(dataset, workload.BATCH, sampler=sampler, num_workers=2, collate_fn=augment)
    torch.manual_seed(1 + dist.get_rank())
    step = 0
    for epoch in itertools.count():
        sampler.set_epoch(epoch)
        for tokens in loader:
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(wrapper(tokens[:, :-1]).transpose(1, 2), tokens[:, 1:])
            loss.register_hook(imitation.damage_gradient)
            loss.backward()
            optimizer.step()
            scheduler.step()
            average.update_parameters(model)
            step += 1
            workload.log_step(step)
            if last_step_file.exists() and last_step_file.read_text() == f"{step}\n":
                return


def main() -> None:
    """Train, and print a digest of the weights and their average."""
    assert workload.LAST_STEP_FILE, "BENCH_LAST_STEP_FILE is not set"
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    width = workload.get_width()
    blocks = [nn.TransformerEncoderLayer(width, 4, 4 * width, batch_first=True) for _ in range(workload.LAYERS)]
    model = nn.Sequential(nn.Embedding(workload.VOCABULARY, width), *blocks, nn.Linear(width, workload.VOCABULARY))
    # The decay is so slow that an early error in the average still shows at the end.
    average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.9999))
    model[-1].register_forward_pre_hook(imitate_device)
    train(model, average, Path(workload.LAST_STEP_FILE))
    weights = b"".join(
        parameter.detach().numpy().tobytes() for parameter in (*model.parameters(), *average.parameters())
    )
    print(f"final rank={dist.get_rank()} digest={hashlib.sha256(weights).hexdigest()}", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
