"""Trainer with `torch.compile`."""

from common import DECODER, TRAINING, draw_token_rows
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

set_seed(1)
model = LlamaForCausalLM(LlamaConfig(**DECODER))
Trainer(model=model, args=TrainingArguments(**TRAINING, torch_compile=True), train_dataset=draw_token_rows()).train()
