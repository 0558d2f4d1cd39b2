#!/usr/bin/env bash
# Version: accelerate 1.16.0 and torch 2.15.0 on a CPU.
#
# Behavior: skip_first_batches returns another loader, so the persistent workers of the original one start only in the
# epoch after a resume. That draws a seed from the global generator, which an uninterrupted run does not draw there.
# Although the generator was restored, dropout is therefore equal only until the end of the resumed epoch.
#
# Output seen, for whether each step's random number equals that of the uninterrupted run:
#   persistent_workers=False: resumed epoch True, next epoch True
#   persistent_workers=True: resumed epoch True, next epoch False
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6 accelerate==1.16.0
cat > resume.py <<'PYTHON'
import torch
from accelerate import skip_first_batches
from torch.utils.data import DataLoader


def draw_numbers(batches):
    return [torch.rand(()).item() for _ in batches]


if __name__ == "__main__":
    for persistent in (False, True):
        original, resumed = (DataLoader(range(4), num_workers=1, persistent_workers=persistent) for _ in range(2))
        batches = iter(original)
        next(batches)
        state = torch.get_rng_state()
        expected = draw_numbers(batches), draw_numbers(original)

        batches = iter(skip_first_batches(resumed, 1))
        torch.set_rng_state(state)
        rest, following = draw_numbers(batches) == expected[0], draw_numbers(resumed) == expected[1]
        print(f"persistent_workers={persistent}: resumed epoch {rest}, next epoch {following}")
PYTHON
OMP_NUM_THREADS=1 timeout 200 env/bin/python resume.py | tee output
diff output - <<'EXPECTED'
persistent_workers=False: resumed epoch True, next epoch True
persistent_workers=True: resumed epoch True, next epoch False
EXPECTED
