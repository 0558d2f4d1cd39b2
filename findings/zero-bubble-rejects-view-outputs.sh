#!/usr/bin/env bash
# Version: torch 2.15.0 with gloo on a CPU. torch 2.16 checks for views first.
#
# Behavior: a pipeline whose loss is a view (here the result of squeeze) trains under ScheduleInterleaved1F1B but raises
# under ScheduleZBVZeroBubble. Zero-bubble schedules run the backward pass for the inputs separately, and that pass
# detaches the stage's result in place. An inner stage that ends in nn.Flatten takes the same path. The rest of the
# message refers to DDP, which is not used.
#
# Output seen with one rank and two stages:
#   ScheduleInterleaved1F1B: ok
#   ScheduleZBVZeroBubble: Can't detach views in-place
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6
cat > views.py <<'PYTHON'
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.pipelining import PipelineStage, ScheduleInterleaved1F1B, ScheduleZBVZeroBubble

dist.init_process_group("gloo", store=dist.HashStore(), world_size=1, rank=0)
for kind in (ScheduleInterleaved1F1B, ScheduleZBVZeroBubble):
    modules = [nn.Linear(4, 4), nn.Linear(4, 1)]
    stages = [PipelineStage(module, index, 2, torch.device("cpu")) for index, module in enumerate(modules)]
    schedule = kind(stages, 2, loss_fn=lambda output, target: (output - target).square().mean(0).squeeze())
    try:
        schedule.step(torch.ones(4, 4), target=torch.ones(4, 1))
        print(f"{kind.__name__}: ok")
    except RuntimeError as error:
        print(f"{kind.__name__}: {str(error.__cause__).split('.')[0]}")
dist.destroy_process_group()
PYTHON
OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo timeout 120 env/bin/python views.py 2> log | tee output
diff output - <<'EXPECTED'
ScheduleInterleaved1F1B: ok
ScheduleZBVZeroBubble: Can't detach views in-place
EXPECTED
