#!/usr/bin/env bash
# Version: accelerate 1.16.0 and torch 2.15.0 with gloo on a CPU.
#
# Behavior: with dispatch_batches=True, the last batch of an epoch is padded with samples from the first one even if
# even_batches=False, which switches that off without the dispatcher.
#
# Output seen with two ranks and seven samples:
#   dispatch_batches=False: [0, 1, 2, 3, 4, 5, 6]
#   dispatch_batches=True: [0, 0, 1, 2, 3, 4, 5, 6]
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
from accelerate.utils import gather_object

for dispatch in (False, True):
    config = DataLoaderConfiguration(dispatch_batches=dispatch, even_batches=False)
    accelerator = Accelerator(cpu=True, dataloader_config=config)
    loader = accelerator.prepare(torch.utils.data.DataLoader(torch.arange(7), batch_size=2))
    samples = gather_object([sample for batch in loader for sample in batch.tolist()])
    accelerator.print(f"dispatch_batches={dispatch}: {sorted(samples)}")
torch.distributed.destroy_process_group()
PYTHON
export OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo
timeout 200 env/bin/python -m torch.distributed.run --standalone --nproc-per-node 2 read.py 2> errors > log || cat errors
grep '^dispatch_batches' log | tee output
diff output - <<'EXPECTED'
dispatch_batches=False: [0, 1, 2, 3, 4, 5, 6]
dispatch_batches=True: [0, 0, 1, 2, 3, 4, 5, 6]
EXPECTED
