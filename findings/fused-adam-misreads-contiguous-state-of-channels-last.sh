#!/usr/bin/env bash
# Version: torch 2.15.0, on a CPU.
#
# Behavior: fused Adam pairs the elements of a parameter and its moments by their position in memory, and
# load_state_dict() keeps the strides that it is given. If the moments of a channels_last parameter were made
# contiguous, as safetensors requires, the resumed optimizer computes another update without an error.
#
# Output seen:
#   fused=False same update: True
#   fused=True same update: False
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


def train(fused, reload):
    torch.manual_seed(0)
    model = torch.nn.Conv2d(4, 4, 3, bias=False).to(memory_format=torch.channels_last)
    optimizer = torch.optim.Adam(model.parameters(), 0.1, fused=fused)
    for _ in range(2):
        optimizer.zero_grad()
        model(torch.randn(2, 4, 5, 5)).square().sum().backward()
        optimizer.step()
        if reload:
            saved = optimizer.state_dict()
            saved["state"] = {0: {name: value.contiguous() for name, value in saved["state"][0].items()}}
            optimizer.load_state_dict(saved)
    return model.weight


for fused in (False, True):
    print(f"fused={fused} same update:", torch.allclose(train(fused, False), train(fused, True), atol=1e-4))
PYTHON
diff output - <<'EXPECTED'
fused=False same update: True
fused=True same update: False
EXPECTED
