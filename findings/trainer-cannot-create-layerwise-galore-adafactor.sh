#!/usr/bin/env bash
# Version: transformers 5.27.1 with galore-torch 1.0.
#
# Behavior: TrainingArguments offers optim="galore_adafactor_layerwise", but the Trainer cannot create that optimizer.
# The variant that is not layerwise works with the same arguments.
#
# Output seen:
#   galore_adafactor: Adafactor
#   galore_adafactor_layerwise: Cannot combine manual `lr` and `relative_step=True` options
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 transformers==5.27.1 accelerate galore-torch==1.0
env/bin/python - <<'PYTHON'
from torch import nn
from transformers import Trainer, TrainingArguments

for name in ("galore_adafactor", "galore_adafactor_layerwise"):
    arguments = TrainingArguments("output", optim=name, optim_target_modules=["mlp"], use_cpu=True)
    try:
        result = type(Trainer(nn.ModuleDict({"mlp": nn.Linear(8, 8)}), arguments).create_optimizer()).__name__
    except ValueError as error:
        result = error
    print(f"{name}: {result}")
PYTHON
