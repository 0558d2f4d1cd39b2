#!/usr/bin/env bash
# Version: torch 2.15.0.
#
# Behavior: each entry of the flight recorder names its process group, and "pg_config" should map that name to the
# group's ranks. With gloo, all groups are stored under the empty name, so no entry's group can be looked up.
#
# Output seen:
#   groups of the entries: ['0', '1']
#   groups in pg_config: ['']
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6
env/bin/python - <<'PYTHON' | tee output
import json

import torch
import torch.distributed as dist

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
for group in (None, dist.new_group()):
    dist.all_reduce(torch.ones(4), group=group)
trace = json.loads(torch._C._distributed_c10d._dump_fr_trace_json())
print("groups of the entries:", [entry["process_group"][0] for entry in trace["entries"]])
print("groups in pg_config:", list(trace["pg_config"]))
dist.destroy_process_group()
PYTHON
diff output - <<'EXPECTED'
groups of the entries: ['0', '1']
groups in pg_config: ['']
EXPECTED
