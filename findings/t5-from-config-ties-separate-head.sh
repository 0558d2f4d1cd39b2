#!/usr/bin/env bash
# Version: transformers 5.27.1 and torch 2.15.0.
#
# Behavior: a T5 model that is built from a configuration ties lm_head to the embedding even if the configuration says
# tie_word_embeddings=False, as that of Flan-T5 does. from_pretrained unties them when the files have two different
# tensors. load_state_dict does not: it reports that all keys match, and the head overwrites the embedding.
#
# Output seen:
#   from_config: tied=True
#   from_pretrained: tied=False, embedding intact=True
#   load_state_dict: <All keys matched successfully>, embedding intact=False
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6 transformers==5.27.1
cat > load.py <<'PYTHON'
import torch
from safetensors.torch import save_file
from transformers import T5Config, T5ForConditionalGeneration

config = T5Config(vocab_size=16, d_model=8, d_kv=4, d_ff=8, num_layers=1, num_heads=2, tie_word_embeddings=False)
model = T5ForConditionalGeneration(config)
print(f"from_config: tied={model.lm_head.weight is model.shared.weight}")

state = {name: tensor.clone() for name, tensor in model.state_dict().items()}
state["lm_head.weight"] += 1
config.save_pretrained("saved")
save_file(state, "saved/model.safetensors")

loaded = T5ForConditionalGeneration.from_pretrained("saved")
is_intact = torch.equal(loaded.shared.weight, state["shared.weight"])
print(f"from_pretrained: tied={loaded.lm_head.weight is loaded.shared.weight}, embedding intact={is_intact}")

result = model.load_state_dict(state)
print(f"load_state_dict: {result}, embedding intact={torch.equal(model.shared.weight, state['shared.weight'])}")
PYTHON
env/bin/python load.py 2> errors > output || cat errors
cat output
diff output - <<'EXPECTED'
from_config: tied=True
from_pretrained: tied=False, embedding intact=True
load_state_dict: <All keys matched successfully>, embedding intact=False
EXPECTED
