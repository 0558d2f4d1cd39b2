"""A reranker whose loss object keeps the DDP wrapper. Imports nothing of disttrain."""

import argparse
import hashlib
import os

import torch
from datasets import Dataset
from sentence_transformers.cross_encoder import CrossEncoder, CrossEncoderTrainer, CrossEncoderTrainingArguments
from sentence_transformers.cross_encoder.losses import BinaryCrossEntropyLoss
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import BertConfig, BertModel, PreTrainedTokenizerFast, set_seed

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", required=True)
options = parser.parse_args()
set_seed(1)
words = ["<pad>", "<eos>", *"abcdefghijklmnopqrst"]
core = Tokenizer(models.WordLevel({word: index for index, word in enumerate(words)}, unk_token="<pad>"))
core.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
tokenizer = PreTrainedTokenizerFast(tokenizer_object=core, pad_token="<pad>", eos_token="<eos>")


def text(length, low=2, high=22):
    return "".join(" " + words[index] for index in torch.randint(low, high, (length,)))


folder = f"{options.output_dir}/base-{os.getpid()}"
BertModel(
    BertConfig(vocab_size=22, hidden_size=32, intermediate_size=64, num_hidden_layers=1, num_attention_heads=2)
).save_pretrained(folder)
tokenizer.save_pretrained(folder)
model = CrossEncoder(folder, num_labels=1, device="cpu")
rows = Dataset.from_list(
    [
        {"query": text(5), "passage": text(5, 2 + 10 * (i % 2), 12 + 10 * (i % 2)), "label": float(i % 2)}
        for i in range(128)
    ]
)
arguments = CrossEncoderTrainingArguments(
    output_dir=options.output_dir,
    use_cpu=True,
    bf16=False,
    disable_tqdm=True,
    report_to=[],
    logging_steps=1,
    max_steps=24,
    save_steps=5,
    per_device_train_batch_size=8,
    learning_rate=3e-3,
    ddp_find_unused_parameters=False,
)
trainer = CrossEncoderTrainer(model=model, args=arguments, train_dataset=rows, loss=BinaryCrossEntropyLoss(model))
trainer.train()
weights = b"".join(value.detach().numpy().tobytes() for _, value in sorted(trainer.model.state_dict().items()))
digest = hashlib.sha256(weights).hexdigest()[:16]
print(f"final rank={arguments.process_index} world=2 step={trainer.state.global_step} digest={digest}\n", end="")
