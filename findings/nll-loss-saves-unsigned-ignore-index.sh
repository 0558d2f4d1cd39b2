#!/usr/bin/env bash
# Version: torch 2.15.0.
#
# Behavior: the autograd node of a cross-entropy loss reports a negative ignore_index, such as the default of -100, as
# an unsigned 64-bit number. Code that inspects the graph and compares the labels with it finds no ignored label.
#
# Output seen:
#   NllLossBackward0: ignore_index=-100 is saved as 18446744073709551516
#   NllLossBackward0: ignore_index=1 is saved as 1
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

for index in (-100, 1):
    logits = torch.zeros(2, 3, requires_grad=True)
    node = torch.nn.functional.cross_entropy(logits, torch.tensor([0, index]), ignore_index=index).grad_fn
    print(f"{node.name()}: ignore_index={index} is saved as {node._saved_ignore_index}")
PYTHON
diff output - <<'EXPECTED'
NllLossBackward0: ignore_index=-100 is saved as 18446744073709551516
NllLossBackward0: ignore_index=1 is saved as 1
EXPECTED
