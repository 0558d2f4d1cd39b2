#!/usr/bin/env bash
# Version: triton 3.9.0, which the CUDA wheel of torch 2.15.0 installs. No GPU is needed.
#
# Behavior: a process that imports Triton and then calls gc.freeze(), as programs do before they fork workers, prints a
# report of leaked objects at exit and blames the bindings. The exit status is 0. Calling gc.unfreeze() before the exit
# removes the report.
#
# Output seen:
#   pass: quiet
#   gc.freeze(): reports leaks
#   gc.freeze(); gc.unfreeze(): quiet
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env triton==3.9.0
for code in 'pass' 'gc.freeze()' 'gc.freeze(); gc.unfreeze()'; do
    timeout 120 env/bin/python -c "import gc, triton; $code" 2> log
    if grep -q '^nanobind: leaked' log; then
        echo "$code: reports leaks"
    else
        echo "$code: quiet"
    fi
done | tee output
diff output - <<'EXPECTED'
pass: quiet
gc.freeze(): reports leaks
gc.freeze(); gc.unfreeze(): quiet
EXPECTED
