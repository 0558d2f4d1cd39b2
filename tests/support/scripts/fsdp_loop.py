"""An FSDP2 loop of 20 steps that saves with torch.distributed.checkpoint and resumes from its newest folder."""

import argparse
import hashlib
from pathlib import Path

import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path)
parser.add_argument("--one-folder", action="store_true", help="save every checkpoint into the same folder")
parser.add_argument("--gathered", action="store_true", help="evaluate before each snapshot and restore")
options = parser.parse_args()

torch.set_num_threads(1)
torch.manual_seed(0)
dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (dist.get_world_size(),))
model = nn.Sequential(nn.Linear(16, 64), nn.ReLU(), nn.Linear(64, 4))
for part in (model[0], model) if options.gathered else (model[0], model[2], model):
    fully_shard(part, mesh=mesh)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)


def collect(step):
    weights, moments = get_state_dict(model, optimizer)
    return {"model": weights, "optimizer": moments, "step": step}


def evaluate():
    if options.gathered:
        with torch.no_grad():
            model(torch.ones(1, 16))
        assert type(model[2].weight) is nn.Parameter, "the root is not gathered"


first = 0
if saved := sorted(options.output_dir.glob("step-*")):
    state = collect(0)
    dcp.load(state, checkpoint_id=saved[-1])
    set_state_dict(model, optimizer, model_state_dict=state["model"], optim_state_dict=state["optimizer"])
    first = state["step"]

evaluate()
for step in range(first + 1, 21):
    inputs = torch.randn(8, 16, generator=torch.Generator().manual_seed(100 * step + dist.get_rank()))
    nn.functional.cross_entropy(model(inputs), inputs[:, :4].argmax(1)).backward()
    optimizer.step()
    optimizer.zero_grad()
    if step % 5 == 0:
        dcp.save(
            collect(step), checkpoint_id=options.output_dir / ("step-last" if options.one_folder else f"step-{step:04}")
        )
    evaluate()

model.reshard()
digest = hashlib.sha256(b"".join(p.full_tensor().detach().numpy().tobytes() for p in model.parameters()))
print(
    f"final rank={dist.get_rank()} world={dist.get_world_size()} step=20 digest={digest.hexdigest()[:16]} wrapper={type(model).__name__} began={first}\n",
    end="",
    flush=True,
)
dist.destroy_process_group()
