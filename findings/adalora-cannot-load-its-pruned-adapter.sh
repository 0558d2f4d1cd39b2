#!/usr/bin/env bash
# Version: peft 0.22.0, transformers 5.27.1 and torch 2.15.0.
#
# Behavior: once AdaLoRA has moved its rank budget, save_pretrained() writes only the ranks that are in use. A new model
# with the original configuration cannot load that into its existing adapter, which is how the Trainer resumes. So every
# checkpoint after the first allocation fails to resume.
#
# Output seen:
#   after step 1: loaded
#   after step 6: size mismatch
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 transformers==5.27.1 accelerate==1.16.0 peft==0.22.0
env/bin/python - <<'PYTHON' | tee output
import torch
from peft import AdaLoraConfig, get_peft_model


def build():
    torch.manual_seed(0)
    config = AdaLoraConfig(target_modules=["0"], init_r=8, target_r=2, tinit=2, tfinal=2, total_step=12)
    return get_peft_model(torch.nn.Sequential(torch.nn.Linear(16, 16)), config)


model = build()
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for step in range(1, 7):
    optimizer.zero_grad()
    model(torch.randn(4, 16)).square().mean().backward()
    optimizer.step()
    model.base_model.update_and_allocate(step)
    if step in (1, 6):
        model.save_pretrained(f"step-{step}")
        try:
            build().load_adapter(f"step-{step}", "default", is_trainable=True)
            print(f"after step {step}: loaded")
        except RuntimeError as error:
            print(f"after step {step}:", "size mismatch" if "size mismatch" in str(error) else error)
PYTHON
diff output - <<'EXPECTED'
after step 1: loaded
after step 6: size mismatch
EXPECTED
