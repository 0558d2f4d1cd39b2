#!/usr/bin/env bash
# Version: the CUDA build of torch 2.15.0, with gloo on a machine without a GPU driver.
#
# Behavior: DistributedDataParallel raises a CUDA error for a model on the CPU if _apply_optimizer_in_backward was
# applied to it, because its hook creates a torch.Stream() on the default accelerator. Each of the two works alone.
#
# Output seen:
#   ddp=True in_backward=False: works
#   ddp=False in_backward=True: works
#   ddp=True in_backward=True: asks for a driver
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6
cat > step.py <<'PYTHON'
import sys

import torch
import torch.distributed as dist
from torch.distributed.optim import _apply_optimizer_in_backward

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
for ddp, in_backward in ((True, False), (False, True), (True, True)):
    model = torch.nn.Linear(2, 2)
    if in_backward:
        _apply_optimizer_in_backward(torch.optim.SGD, model.parameters(), {"lr": 0.1})
    try:
        model = torch.nn.parallel.DistributedDataParallel(model) if ddp else model
        model(torch.ones(1, 2)).sum().backward()
        result = "works"
    except RuntimeError as error:
        print(str(error).splitlines()[0], file=sys.stderr)
        result = "asks for a driver" if "driver" in str(error) else "another error"
    print(f"ddp={ddp} in_backward={in_backward}: {result}")
dist.destroy_process_group()
PYTHON
GLOO_SOCKET_IFNAME=lo env/bin/python step.py | tee output
diff output - <<'EXPECTED'
ddp=True in_backward=False: works
ddp=False in_backward=True: works
ddp=True in_backward=True: asks for a driver
EXPECTED
