"""A plain DDP loop with a loader worker, evaluations, a log and saves."""

from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler

from benchmarks.no_harm.shapes import Shape
from benchmarks.no_harm.workload import BATCH, Model, Rows, run


def train(model: Model, shape: Shape, output_dir: Path) -> None:
    """Train one model."""
    output_dir.mkdir(parents=True, exist_ok=True)
    wrapper = torch.nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters())
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.999)
    rows = Rows(shape.epoch_steps, shape.batch_seconds)
    sampler = DistributedSampler(rows)
    loader = DataLoader(rows, BATCH, sampler=sampler, num_workers=1)
    validation = DataLoader(Rows(1), BATCH * dist.get_world_size())
    for epoch in range(1, shape.epochs + 1):
        sampler.set_epoch(epoch)
        model.train()
        for batch in loader:
            optimizer.zero_grad()
            wrapper(**batch)["loss"].backward()
            optimizer.step()
            scheduler.step()
        model.eval()
        with torch.no_grad():
            loss = sum(model(**each)["loss"].item() for each in validation)
        if dist.get_rank() == 0:
            with (output_dir / "losses.txt").open("a") as log:
                log.write(f"{epoch} {loss}\n")
            if epoch in shape.save_epochs:
                torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, output_dir / "last.pt")


if __name__ == "__main__":
    dist.init_process_group("gloo")
    run(train)
