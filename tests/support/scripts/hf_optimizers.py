"""A Trainer with an optimizer whose state is more than equal float tensors. Imports nothing of disttrain."""

import argparse
import hashlib

import torch
from planned_faults import reach
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed

SETTINGS = {
    "galore": {"optim": "galore_adamw", "optim_target_modules": ["mlp"], "optim_args": "rank=4,update_proj_gap=4"},
    "galore_attention": {
        "optim": "galore_adamw",
        "optim_target_modules": ["self_attn", "mlp"],
        "optim_args": "rank=8,update_proj_gap=8",
        "ddp_find_unused_parameters": False,
    },
    "muon": {},
    "8bit": {"optim": "adamw_torch_8bit"},
    "schedule_free": {
        "optim": "schedule_free_adamw",
        "lr_scheduler_type": "constant",
        "eval_strategy": "steps",
        "eval_steps": 4,
    },
    "zero": {"save_strategy": "no"},  # The Trainer does not consolidate the state, so its own save raises.
}


class Faults(TrainerCallback):
    def on_step_begin(self, args, state, control, **_):
        reach(state.global_step)

    def on_prediction_step(self, args, state, control, **_):
        reach(f"eval{state.global_step}")


def create_optimizer(name, model):
    if name == "muon":
        from pytorch_optimizer import DistributedMuon

        matrices = [p for p in model.model.layers.parameters() if p.ndim == 2]
        others = [p for p in model.parameters() if all(p is not matrix for matrix in matrices)]
        return DistributedMuon([{"params": matrices, "use_muon": True}, {"params": others, "use_muon": False}])
    if name == "zero":
        from torch.distributed.optim import ZeroRedundancyOptimizer

        return ZeroRedundancyOptimizer(model.parameters(), torch.optim.AdamW, lr=1e-2)
    return None


parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", required=True)
parser.add_argument("optimizer", choices=SETTINGS)
options = parser.parse_args()
set_seed(1)
tokens = (torch.randint(0, 20, (96, 1)) + torch.arange(10) * torch.randint(1, 4, (96, 1))) % 20 + 2
rows = [{"input_ids": row, "labels": row} for row in tokens.tolist()]
config = LlamaConfig(vocab_size=22, hidden_size=64, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2)
model = LlamaForCausalLM(config)
arguments = TrainingArguments(
    options.output_dir,
    use_cpu=True,
    disable_tqdm=True,
    report_to=[],
    max_steps=22,
    save_steps=5,
    per_device_train_batch_size=4,
    learning_rate=1e-2,
    **SETTINGS[options.optimizer],
)
trainer = Trainer(
    model=model,
    args=arguments,
    train_dataset=rows,
    eval_dataset=rows[:32],
    callbacks=[Faults()],
    optimizers=(create_optimizer(options.optimizer, model), None),
)
if options.optimizer == "zero":  # To move the state, Accelerate would call `state_dict`, which raises too.
    trainer.accelerator.device_placement = False
trainer.train()
digest = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest()[:12]
print(f"final rank={arguments.process_index} world=2 step=22 digest={digest}\n", end="", flush=True)
