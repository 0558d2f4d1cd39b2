#!/usr/bin/env bash
# Version: torch 2.15.0.
#
# Behavior: the flight recorder leaves a finished gloo collective in the state "scheduled". A dump of only the active
# entries therefore lists collectives that have returned. Only the field "retired" tells them from pending ones.
#
# Output seen:
#   gloo:all_reduce scheduled retired=True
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
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
dist.all_reduce(torch.ones(4))
time.sleep(1)
for entry in json.loads(torch._C._distributed_c10d._dump_fr_trace_json(onlyActive=True))["entries"]:
    print(entry["profiling_name"], entry["state"], f"retired={entry['retired']}")
dist.destroy_process_group()
PYTHON
diff output - <<'EXPECTED'
gloo:all_reduce scheduled retired=True
EXPECTED
