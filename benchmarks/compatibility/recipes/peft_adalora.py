"""AdaLoRA, which moves its rank budget by importance scores, with gradient checkpointing."""

from common import DECODER, TRAINING, draw_token_rows
from peft import AdaLoraConfig, get_peft_model
from transformers import Qwen2Config, Qwen2ForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed


class AllocateRanks(TrainerCallback):
    def on_optimizer_step(self, args, state, control, model, **_):
        model.base_model.update_and_allocate(state.global_step)


set_seed(1)
config = AdaLoraConfig(
    task_type="CAUSAL_LM", target_modules=["q_proj", "v_proj"], init_r=8, target_r=2, tinit=2, tfinal=2, total_step=12
)
model = get_peft_model(Qwen2ForCausalLM(Qwen2Config(**DECODER)), config)
arguments = TrainingArguments(**TRAINING, gradient_checkpointing=True)
Trainer(model, arguments, train_dataset=draw_token_rows(), callbacks=[AllocateRanks()]).train()
