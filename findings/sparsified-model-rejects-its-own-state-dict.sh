#!/usr/bin/env bash
# Version: torch 2.15.0.
#
# Behavior: torch.ao.pruning keeps each mask in a persistent buffer, but leaves it out of the model's state_dict().
# load_state_dict() still expects it. A prepared model therefore reports a missing key for its own state dict, and a
# checkpoint of the model alone has no masks.
#
# Output seen:
#   buffers: ['0.parametrizations.weight.0.mask']
#   missing: ['0.parametrizations.weight.0.mask']
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6
env/bin/python - <<'PYTHON' | tee output
import torch
from torch.ao.pruning import WeightNormSparsifier

model = torch.nn.Sequential(torch.nn.Linear(8, 8))
WeightNormSparsifier().prepare(model, [{"tensor_fqn": "0.weight"}])
print("buffers:", [name for name, _ in model.named_buffers()])
print("missing:", model.load_state_dict(model.state_dict(), strict=False).missing_keys)
PYTHON
diff output - <<'EXPECTED'
buffers: ['0.parametrizations.weight.0.mask']
missing: ['0.parametrizations.weight.0.mask']
EXPECTED
