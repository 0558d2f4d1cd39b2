"""An Accelerate loop of 20 steps with DeepSpeed ZeRO or FSDP2 on CPU ranks, which saves every five steps.

With `configured`, `accelerate launch` supplies the DeepSpeed settings.
"""

import argparse
import hashlib
import os
from pathlib import Path

import torch
from accelerate import Accelerator, DeepSpeedPlugin, DistributedType, FullyShardedDataParallelPlugin, PartialState
from torch import nn

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
parser.add_argument("sharding", choices=["zero2", "zero3", "configured", "fsdp"])
options = parser.parse_args()

if options.sharding == "fsdp":
    # Accelerate uses FSDP only on accelerators. These two lines make it take the same path on CPU ranks.
    os.environ["ACCELERATE_USE_CPU"] = "false"
    PartialState(backend="gloo").distributed_type = DistributedType.MULTI_GPU
    accelerator = Accelerator(fsdp_plugin=FullyShardedDataParallelPlugin(fsdp_version=2))
    gather = torch.distributed.tensor.DTensor.full_tensor
else:
    import deepspeed
    from deepspeed.utils import safe_get_full_fp32_param as gather

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled, and is not needed.
    if options.sharding == "configured":
        accelerator = Accelerator()
    else:
        os.environ["ACCELERATE_USE_DEEPSPEED"] = "true"
        PartialState(backend="gloo")
        accelerator = Accelerator(deepspeed_plugin=DeepSpeedPlugin(zero_stage=int(options.sharding[-1])))
    config = accelerator.state.deepspeed_plugin.deepspeed_config
    config.update(train_micro_batch_size_per_gpu=8, gradient_clipping=1.0)
    config["zero_optimization"].update(reduce_bucket_size=100_000, allgather_bucket_size=100_000)

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))
model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), lr=1e-2))
first = 0
if saved := sorted(options.output_dir.glob("step-*")):
    accelerator.load_state(str(saved[-1]))
    first = int(saved[-1].name.removeprefix("step-"))

rank = accelerator.process_index
for step in range(first + 1, 21):
    inputs = torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * step + rank))
    accelerator.backward(nn.functional.cross_entropy(model(inputs), inputs[:, :4].argmax(1)))
    optimizer.step()
    optimizer.zero_grad()
    if step % 5 == 0:
        accelerator.save_state(str(options.output_dir / f"step-{step:04}"))

digest = hashlib.sha256(b"".join(gather(p).detach().numpy().tobytes() for p in model.parameters())).hexdigest()[:16]
result = f"world={accelerator.num_processes} step=20 digest={digest} wrapper={type(model).__name__}"
print(f"final rank={rank} {result}\n", end="", flush=True)
accelerator.end_training()
