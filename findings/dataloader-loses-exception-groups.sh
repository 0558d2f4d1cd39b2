#!/usr/bin/env bash
# Version: torch 2.15.0.
#
# Behavior: a DataLoader cannot pass on an ExceptionGroup that a dataset raises in a worker, as one that fetches with
# asyncio.TaskGroup does. The main process gets another type of error, so its `except*` clause works only without workers.
#
# Output seen:
#   num_workers=0: ExceptionGroup
#   num_workers=1: TypeError
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6
env/bin/python - <<'PYTHON' | tee output
from torch.utils.data import DataLoader


class Remote:
    def __len__(self):
        return 1

    def __getitem__(self, index):
        raise ExceptionGroup("downloads failed", [ConnectionRefusedError()])


for workers in (0, 1):
    try:
        list(DataLoader(Remote(), num_workers=workers, multiprocessing_context="fork" if workers else None))
    except Exception as error:
        print(f"num_workers={workers}: {type(error).__name__}")
PYTHON
diff output - <<'EXPECTED'
num_workers=0: ExceptionGroup
num_workers=1: TypeError
EXPECTED
