"""Trainer subclass with a teacher that follows the student."""

import copy

import torch
from common import (
    DECODER,
    TRAINING,
    draw_token_rows,
)
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    Trainer,
    TrainingArguments,
    set_seed,
)


class MeanTeacherTrainer(Trainer):
    def __init__(self, **options):
        super().__init__(**options)
        self.teacher = copy.deepcopy(self.model).requires_grad_(False)

    def compute_loss(self, model, inputs, **_):
        with torch.no_grad():
            for slow, fast in zip(self.teacher.parameters(), self.model.parameters(), strict=True):
                slow.lerp_(fast, 0.1)
            target = self.teacher(**inputs).logits
        output = model(**inputs)
        return output.loss + (output.logits - target).pow(2).mean()


set_seed(1)
model = LlamaForCausalLM(LlamaConfig(**DECODER))
MeanTeacherTrainer(model=model, args=TrainingArguments(**TRAINING), train_dataset=draw_token_rows()).train()
