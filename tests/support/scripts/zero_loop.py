"""A DeepSpeed loop of 20 steps with two parameter groups, which saves every five steps."""

import argparse
import hashlib

import deepspeed
import torch
from deepspeed.utils import safe_get_full_fp32_param
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("--stage", type=int, default=2)
parser.add_argument("--tag", help="save every checkpoint under this one tag")
parser.add_argument("--local_rank", type=int, help="added by the deepspeed launcher")
options = parser.parse_args()

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled, and is not needed.
torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))
groups = [
    {"params": [p for p in model.parameters() if p.ndim > 1], "weight_decay": 0.1},
    {"params": [p for p in model.parameters() if p.ndim == 1], "weight_decay": 0.0},
]
zero = {"stage": options.stage, "reduce_bucket_size": 100_000, "allgather_bucket_size": 100_000}
config = {"train_micro_batch_size_per_gpu": 8, "zero_optimization": zero}
engine, *_ = deepspeed.initialize(model=model, optimizer=torch.optim.AdamW(groups, lr=1e-2), config=config)
engine.load_checkpoint(options.output_dir)

while engine.global_steps < 20:
    inputs = torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * engine.global_steps + engine.global_rank))
    engine.backward(nn.functional.cross_entropy(engine(inputs), inputs[:, :4].argmax(1)))
    engine.step()
    if engine.global_steps % 5 == 0:
        engine.save_checkpoint(options.output_dir, tag=options.tag)

digest = hashlib.sha256(b"".join(safe_get_full_fp32_param(p).detach().numpy().tobytes() for p in model.parameters()))
print(
    f"final rank={engine.global_rank} world=2 step={engine.global_steps} digest={digest.hexdigest()[:16]} wrapper={type(engine).__name__} local_rank={options.local_rank}\n",
    end="",
    flush=True,
)
