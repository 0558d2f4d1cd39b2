#!/usr/bin/env bash
# Version: transformers 5.27.1, accelerate 1.16.0 and torch 2.15.0 with FSDP2 and gloo on a CPU.
#
# Behavior: with FSDP's SHARDED_STATE_DICT, the Trainer records a best checkpoint only at the next save, and only if it
# is still the best then. _save_checkpoint() tests whether the folder exists before anything has been written to it. If
# each evaluation improves, best_model_checkpoint stays None. If only the last one does, load_best_model_at_end loads
# an earlier, worse model, without an error or a warning.
#
# Output seen with two ranks, where the evaluations of steps 1 to 3 score 2, 1 and 3:
#   FULL_STATE_DICT: best step 3, loaded checkpoint-3
#   SHARDED_STATE_DICT: best step 3, loaded checkpoint-1
#
# Needs uv.
set -euo pipefail
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"
uv venv --quiet env
uv pip install --quiet --python env torch==2.15.0 numpy==2.4.6 transformers==5.27.1 accelerate==1.16.0
cat > train.py <<'PYTHON'
import os
import sys

import torch
from accelerate import DistributedType, PartialState
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

# Accelerate uses FSDP only on accelerators. These two lines make it take the same path on CPU ranks.
os.environ["ACCELERATE_USE_CPU"] = "false"
PartialState(backend="gloo").distributed_type = DistributedType.MULTI_GPU
kind = sys.argv[1]
torch.manual_seed(0)
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(0, 64, (48, 8))]
config = LlamaConfig(vocab_size=64, hidden_size=32, intermediate_size=32, num_hidden_layers=1, num_attention_heads=4)
arguments = TrainingArguments(
    kind, max_steps=3, save_steps=1, eval_steps=1, eval_strategy="steps", load_best_model_at_end=True,
    metric_for_best_model="score", optim="adamw_torch", dataloader_pin_memory=False, disable_tqdm=True, report_to=[],
    fsdp=True, fsdp_config={"state_dict_type": kind}, accelerator_config={"use_configured_state": True},
)
scores = iter([2, 1, 3])
trainer = Trainer(
    LlamaForCausalLM(config), arguments, train_dataset=rows, eval_dataset=rows[:16],
    compute_metrics=lambda _: {"score": next(scores)},
)
trainer.train()
if arguments.process_index == 0:
    state = trainer.state
    print(f"{kind}: best step {state.best_global_step}, loaded {os.path.basename(state.best_model_checkpoint)}")
PYTHON
export OMP_NUM_THREADS=1 GLOO_SOCKET_IFNAME=lo
for kind in FULL_STATE_DICT SHARDED_STATE_DICT; do
  timeout 200 env/bin/python -m torch.distributed.run --standalone --nproc-per-node 2 train.py $kind 2> errors >> log || cat errors
done
grep '^[A-Z_]*: best step' log | tee output
diff output - <<'EXPECTED'
FULL_STATE_DICT: best step 3, loaded checkpoint-3
SHARDED_STATE_DICT: best step 3, loaded checkpoint-1
EXPECTED
