"""Mixtral, whose experts are split on disk and fused in memory."""

from common import DECODER, TRAINING, draw_token_rows
from transformers import MixtralConfig, MixtralForCausalLM, Trainer, TrainingArguments, set_seed

set_seed(1)
model = MixtralForCausalLM(MixtralConfig(**DECODER, num_local_experts=4, output_router_logits=True))
Trainer(model=model, args=TrainingArguments(**TRAINING), train_dataset=draw_token_rows()).train()
