#!/usr/bin/env bash
# Version: torch 2.15.0 with gloo on a CPU.
#
# Behavior: the timeout of a device mesh axis depends on the shape of the mesh. An axis that spans all ranks reuses the
# default process group and therefore has the timeout given to init_process_group. A shorter axis gets a new group with
# the library's default of 30 minutes, not the timeout of the default group.
#
# Output seen with two ranks and init_process_group(timeout=20 s):
#   axis of 2 ranks: default group=True, timeout=20 s
#   axis of 1 ranks: default group=False, timeout=1800 s
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6
cat > mesh.py <<'PYTHON'
import sys
from datetime import timedelta

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh

rank = int(sys.argv[1])
dist.init_process_group("gloo", f"file://{sys.argv[2]}", timedelta(seconds=20), world_size=2, rank=rank)
for group in init_device_mesh("cpu", (2, 1)).get_all_groups():
    seconds = group._get_backend(torch.device("cpu")).options._timeout.total_seconds()
    if rank == 0:
        print(f"axis of {group.size()} ranks: default group={group is dist.group.WORLD}, timeout={seconds:.0f} s")
dist.barrier()
dist.destroy_process_group()
PYTHON
export OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo
timeout 120 env/bin/python mesh.py 1 "$work/store" &
timeout 120 env/bin/python mesh.py 0 "$work/store" | tee output
wait
diff output - <<'EXPECTED'
axis of 2 ranks: default group=True, timeout=20 s
axis of 1 ranks: default group=False, timeout=1800 s
EXPECTED
