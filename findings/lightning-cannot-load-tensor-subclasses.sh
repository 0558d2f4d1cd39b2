#!/usr/bin/env bash
# Versions: lightning 2.6.6, torch 2.15.0 and torchao 0.18.0.
#
# Behavior: Lightning saves a checkpoint that holds a wrapper subclass of Tensor, such as the moments of torchao's 8-bit
# optimizers, but cannot load it. Its default map_location is a function, which torch refuses for such a tensor.
#
# Output seen:
#   default: Callable map_location not supported
#   cpu: OptimState8bit
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env lightning==2.6.6 torch==2.15.0 torchao==0.18.0 numpy==2.4.6
env/bin/python - <<'PYTHON' | tee output
from lightning.pytorch.plugins import TorchCheckpointIO
from torchao.optim.subclass_8bit import OptimState8bit

plugin = TorchCheckpointIO()
plugin.save_checkpoint({"moment": OptimState8bit.zeros((256,))}, "last.ckpt")
try:
    plugin.load_checkpoint("last.ckpt", weights_only=False)
except RuntimeError as error:
    print("default:", str(error).partition(" with ")[0])
print("cpu:", type(plugin.load_checkpoint("last.ckpt", "cpu", weights_only=False)["moment"]).__name__)
PYTHON
diff output - <<'EXPECTED'
default: Callable map_location not supported
cpu: OptimState8bit
EXPECTED
