"""Trainer with an average of the weights in a helper object."""

from common import DECODER, TRAINING, draw_token_rows
from torch_ema import ExponentialMovingAverage
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed


class Average(TrainerCallback):
    def on_train_begin(self, args, state, control, model, **_):
        self.average = ExponentialMovingAverage(model.parameters(), decay=0.9, use_num_updates=False)

    def on_step_end(self, args, state, control, **_):
        self.average.update()

    def on_train_end(self, args, state, control, **_):
        self.average.copy_to()


set_seed(1)
model = LlamaForCausalLM(LlamaConfig(**DECODER))
Trainer(model=model, args=TrainingArguments(**TRAINING), train_dataset=draw_token_rows(), callbacks=[Average()]).train()
