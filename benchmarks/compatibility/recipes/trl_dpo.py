"""DPO with a reference model."""

import copy

from common import (
    DECODER,
    SAMPLES,
    TRAINING,
    draw_text,
)
from common_text import build_tokenizer
from datasets import Dataset
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    set_seed,
)
from trl import DPOConfig, DPOTrainer

set_seed(1)
model = LlamaForCausalLM(LlamaConfig(**DECODER))
rows = Dataset.from_list(
    [{"prompt": draw_text(4), "chosen": draw_text(4), "rejected": draw_text(5)} for _ in range(SAMPLES)]
)
trainer = DPOTrainer(
    model=model,
    ref_model=copy.deepcopy(model),
    args=DPOConfig(**TRAINING),
    train_dataset=rows,
    processing_class=build_tokenizer(),
)
trainer.train()
