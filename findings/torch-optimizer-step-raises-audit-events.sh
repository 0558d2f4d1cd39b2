#!/usr/bin/env bash
# Version: torch 2.15.0.
#
# Behavior: a tensor's hash calls the built-in id(), which raises an audit event. An optimizer looks up its state by
# parameter, so each step calls every audit hook for each parameter, even a hook that only watches files.
#
# Output seen:
#   100 parameters: 200 audit events
#   200 parameters: 400 audit events
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6
env/bin/python - <<'PYTHON' | tee output
import sys

import torch

events = []
sys.addaudithook(lambda event, _: events.append(event))
for count in (100, 200):
    parameters = [torch.nn.Parameter(torch.ones(1)) for _ in range(count)]
    optimizer = torch.optim.SGD(parameters, lr=0.1, momentum=0.9)
    sum(parameters).backward()
    optimizer.step()
    events.clear()
    optimizer.step()
    print(count, "parameters:", events.count("builtins.id"), "audit events")
PYTHON
diff output - <<'EXPECTED'
100 parameters: 200 audit events
200 parameters: 400 audit events
EXPECTED
