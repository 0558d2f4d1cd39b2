#!/usr/bin/env bash
# Version: accelerate 1.16.0 and torch 2.15.0 on a CPU.
#
# Behavior: turning a kwargs handler into a dict, as Accelerator does for each one that it gets, empties the environment
# of the whole process and then puts back a copy. Meanwhile RANK is not set, and a variable that is changed in that time,
# as by another thread, gets its old value back.
#
# Output seen:
#   RANK during to_kwargs: None
#   MASTER_PORT after it was set to 2 during to_kwargs: 1
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6 accelerate==1.16.0
cat > convert.py <<'PYTHON'
import os
from accelerate import InitProcessGroupKwargs


class Handler(InitProcessGroupKwargs):
    """to_kwargs builds a second instance to find the defaults, which shows what any other code would see then."""

    is_converting = False

    def __post_init__(self):
        super().__post_init__()
        if Handler.is_converting:
            print("RANK during to_kwargs:", os.environ.get("RANK"))
            os.environ["MASTER_PORT"] = "2"


handler = Handler()
Handler.is_converting = True
handler.to_kwargs()
print("MASTER_PORT after it was set to 2 during to_kwargs:", os.environ["MASTER_PORT"])
PYTHON
RANK=0 MASTER_PORT=1 env/bin/python convert.py | tee output
diff output - <<'EXPECTED'
RANK during to_kwargs: None
MASTER_PORT after it was set to 2 during to_kwargs: 1
EXPECTED
