#!/usr/bin/env bash
# Version: accelerate 1.16.0 and torch 2.15.0 with gloo on a CPU.
#
# Behavior: if an IterableDataset has no samples in an epoch, as a stream that can be read once has in its second, the
# prepared loader raises a TypeError about broadcasting None. With dispatch_batches=False, the epoch is simply empty.
#
# Output seen with two ranks:
#   dispatch_batches=False: 2 batches, then 0
#   dispatch_batches=None: 2 batches, then TypeError: Unsupported types (<class 'NoneType'>)
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6 accelerate==1.16.0
cat > read.py <<'PYTHON'
import torch
from accelerate import Accelerator, DataLoaderConfiguration


class Stream(torch.utils.data.IterableDataset):
    def __init__(self):
        self.samples = iter(torch.arange(8))

    def __iter__(self):
        return self.samples


for dispatch in (False, None):
    accelerator = Accelerator(cpu=True, dataloader_config=DataLoaderConfiguration(dispatch_batches=dispatch))
    loader = accelerator.prepare(torch.utils.data.DataLoader(Stream(), batch_size=2))
    first = sum(1 for _ in loader)
    try:
        second = sum(1 for _ in loader)
    except TypeError as error:
        second = f"TypeError: {str(error).partition(' passed')[0]}"
    accelerator.print(f"dispatch_batches={dispatch}: {first} batches, then {second}")
torch.distributed.destroy_process_group()
PYTHON
export OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo
timeout 200 env/bin/python -m torch.distributed.run --standalone --nproc-per-node 2 read.py 2> errors > log || cat errors
grep '^dispatch_batches' log | tee output
diff output - <<'EXPECTED'
dispatch_batches=False: 2 batches, then 0
dispatch_batches=None: 2 batches, then TypeError: Unsupported types (<class 'NoneType'>)
EXPECTED
