"""GRPO that uses each batch of generations for two steps."""

from common import DECODER, SAMPLES, TRAINING, draw_text
from common_text import build_tokenizer
from datasets import Dataset
from transformers import LlamaConfig, LlamaForCausalLM, set_seed
from trl import GRPOConfig, GRPOTrainer


def count_early_words(completions, **_):
    return [float(sum(word in "abcde" for word in completion.split())) for completion in completions]


set_seed(1)
model = LlamaForCausalLM(LlamaConfig(**DECODER))
rows = Dataset.from_list([{"prompt": draw_text(4)} for _ in range(SAMPLES)])
arguments = GRPOConfig(**TRAINING, num_generations=4, max_completion_length=6, beta=0.0, num_iterations=2)
trainer = GRPOTrainer(
    model=model,
    reward_funcs=count_early_words,
    args=arguments,
    train_dataset=rows,
    processing_class=build_tokenizer(),
)
trainer.train()
