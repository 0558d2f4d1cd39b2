"""LoRA with dropout and a fully trained head."""

from common import DECODER, TRAINING, draw_token_rows
from peft import LoraConfig, get_peft_model
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

set_seed(1)
model = LlamaForCausalLM(LlamaConfig(**DECODER))
adapter = LoraConfig(task_type="CAUSAL_LM", r=4, lora_dropout=0.1, modules_to_save=["lm_head"])
arguments = TrainingArguments(**TRAINING)
Trainer(model=get_peft_model(model, adapter), args=arguments, train_dataset=draw_token_rows()).train()
