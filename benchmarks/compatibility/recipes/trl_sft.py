"""Supervised fine-tuning with gradient accumulation."""

from common import DECODER, SAMPLES, TRAINING, draw_text
from common_text import build_tokenizer
from datasets import Dataset
from transformers import LlamaConfig, LlamaForCausalLM, set_seed
from trl import SFTConfig, SFTTrainer

set_seed(1)
model = LlamaForCausalLM(LlamaConfig(**DECODER))
rows = Dataset.from_list([{"prompt": draw_text(4), "completion": draw_text(3 + i % 4)} for i in range(2 * SAMPLES)])
arguments = SFTConfig(**TRAINING, gradient_accumulation_steps=2)
SFTTrainer(model=model, args=arguments, train_dataset=rows, processing_class=build_tokenizer()).train()
