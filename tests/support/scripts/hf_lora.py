"""A Trainer with LoRA on a frozen base of 48 MiB. `planned_faults.py` describes FAULTS. Deterministic on a CPU."""

import argparse
import hashlib
import os

import peft
import torch
from accelerate import DistributedType, PartialState
from planned_faults import count_restarts, reach
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed


class Faults(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        reach(state.global_step)


parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", required=True)
parser.add_argument("--fsdp", action="store_true")
parser.add_argument("--unseeded", action="store_true", help="build another base on each rank and after a restart")
options = parser.parse_args()

settings = {"use_cpu": True, "ddp_find_unused_parameters": False}
if options.fsdp:  # Accelerate uses FSDP only on accelerators.
    os.environ["ACCELERATE_USE_CPU"] = "false"
    PartialState(backend="gloo").distributed_type = DistributedType.MULTI_GPU
    settings = {
        "fsdp": True,
        "fsdp_config": {"state_dict_type": "SHARDED_STATE_DICT"},
        "accelerator_config": {"use_configured_state": True},
    }
arguments = TrainingArguments(
    options.output_dir, max_steps=14, per_device_train_batch_size=2, learning_rate=0.01, optim="adamw_torch",
    save_strategy="no", dataloader_pin_memory=False, disable_tqdm=True, report_to=[], **settings,
)  # fmt: skip
set_seed(10 * arguments.process_index + bool(count_restarts()) if options.unseeded else 0)
config = LlamaConfig(vocab_size=32, hidden_size=256, intermediate_size=2**14, num_hidden_layers=1)
lora = peft.LoraConfig(target_modules=["q_proj", "v_proj"], lora_dropout=0.1, task_type="CAUSAL_LM")
model = peft.get_peft_model(LlamaForCausalLM(config), lora)
rows = [{"input_ids": ids, "labels": ids} for ids in (torch.arange(40)[:, None] * 7 + torch.arange(4)) % 32]
Trainer(model, arguments, train_dataset=rows, callbacks=[Faults()]).train()

digest = hashlib.sha256()
for value in model.state_dict().values():
    digest.update((value.full_tensor() if options.fsdp else value).numpy())
result = f"step=14 digest={digest.hexdigest()[:16]}"
print(f"final rank={arguments.process_index} world={arguments.world_size} {result}\n", end="", flush=True)
