"""Muon trains the matrices and AdamW the rest, behind one optimizer. Imports nothing of disttrain."""

import argparse
import hashlib

import torch
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed


class Combined(torch.optim.Optimizer):
    """The Trainer takes one optimizer, and Muon takes only matrices."""

    def __init__(self, *parts):
        self.parts = parts
        super().__init__([group for part in parts for group in part.param_groups], {})

    def step(self, closure=None):
        for part in self.parts:
            part.step()

    def state_dict(self):
        return {"parts": [part.state_dict() for part in self.parts]}

    def load_state_dict(self, state):
        for part, saved in zip(self.parts, state["parts"], strict=True):
            part.load_state_dict(saved)
        self.param_groups = [group for part in self.parts for group in part.param_groups]


parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", required=True)
options = parser.parse_args()
set_seed(1)
tokens = torch.randint(0, 50, (96, 12), generator=torch.Generator().manual_seed(5))
model = LlamaForCausalLM(
    LlamaConfig(
        vocab_size=50,
        hidden_size=64,
        intermediate_size=128,
        num_hidden_layers=2,
        num_attention_heads=4,
        attention_dropout=0.1,
    )
)
hidden = [p for name, p in model.named_parameters() if p.ndim == 2 and "layers" in name]
rest = [p for name, p in model.named_parameters() if not (p.ndim == 2 and "layers" in name)]
optimizer = Combined(torch.optim.Muon(hidden, lr=1e-2), torch.optim.AdamW(rest, lr=3e-3))
arguments = TrainingArguments(
    output_dir=options.output_dir,
    max_steps=20,
    per_device_train_batch_size=4,
    save_steps=5,
    use_cpu=True,
    disable_tqdm=True,
    report_to=[],
    ddp_find_unused_parameters=False,
)
trainer = Trainer(
    model=model,
    args=arguments,
    train_dataset=[{"input_ids": row, "labels": row} for row in tokens],
    optimizers=(optimizer, None),
)
trainer.train()
digest = hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in model.parameters())).hexdigest()[:10]
print(f"final rank={arguments.process_index} world=2 step={trainer.state.global_step} digest={digest}\n", end="")
