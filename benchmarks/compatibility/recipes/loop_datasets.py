"""A plain loop on a datasets stream with a shuffle buffer."""

import json

import torch
import torch.distributed as dist
from common import (
    BATCH_SIZE,
    SAMPLES,
    build_regressor,
    write_once,
)
from datasets import load_dataset
from datasets.distributed import split_dataset_by_node
from torch.nn.parallel import DistributedDataParallel
from torchdata.stateful_dataloader import StatefulDataLoader


def write_shards(folder):
    for number, shard in enumerate(points.chunk(4)):
        (folder / f"{number}.jsonl").write_text("".join(json.dumps({"x": x}) + "\n" for x in shard.tolist()))


dist.init_process_group("gloo")
torch.manual_seed(1)
points = torch.randn(SAMPLES, 8)
shards = sorted(map(str, write_once("data", write_shards).iterdir()))
stream = load_dataset("json", data_files=shards, split="train", streaming=True)
stream = split_dataset_by_node(stream, dist.get_rank(), dist.get_world_size())
stream = stream.shuffle(seed=1, buffer_size=12).with_format("torch")
loader = StatefulDataLoader(stream, batch_size=BATCH_SIZE)
model = DistributedDataParallel(build_regressor())
optimizer = torch.optim.Adam(model.parameters(), lr=1e-2)
for epoch in range(3):
    stream.set_epoch(epoch)
    for batch in loader:
        optimizer.zero_grad()
        (model(batch["x"]) - batch["x"].sum(1, keepdim=True)).pow(2).mean().backward()
        optimizer.step()
dist.destroy_process_group()
