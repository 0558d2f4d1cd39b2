#!/usr/bin/env bash
# Version: megatron-core 0.16.1 with torch 2.16.0. No GPU is needed.
#
# Behavior: the requirements of Megatron Core allow this torch, but importing it raises AttributeError. It reads
# torch.jit.script during its import, and torch 2.16 no longer has that function.
#
# Output seen:
#   jit.py: module 'torch.jit' has no attribute 'script'
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet --python 3.11 env
uv pip install --quiet --python env megatron-core==0.16.1 torch==2.16.0
timeout 300 env/bin/python -W ignore - <<'PROGRAM' | tee output
import os
import traceback

try:
    import megatron.core
except AttributeError as error:
    frames = [frame for frame in traceback.extract_tb(error.__traceback__) if "megatron" in frame.filename]
    print(f"{os.path.basename(frames[-1].filename)}: {error}")
else:
    print("imported")
PROGRAM
diff output - <<'EXPECTED'
jit.py: module 'torch.jit' has no attribute 'script'
EXPECTED
