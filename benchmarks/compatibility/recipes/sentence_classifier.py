"""Sentence embeddings with a trained classifier in the loss."""

from common import ENCODER, SAMPLES, TRAINING, WORDS, draw_text, write_once
from common_text import build_tokenizer
from datasets import Dataset
from sentence_transformers import SentenceTransformer, SentenceTransformerTrainer, SentenceTransformerTrainingArguments
from sentence_transformers.sentence_transformer import losses
from transformers import BertConfig, BertModel, set_seed


def write_encoder(folder):
    set_seed(0)
    BertModel(BertConfig(vocab_size=len(WORDS), **ENCODER)).save_pretrained(folder)
    build_tokenizer().save_pretrained(folder)


model = SentenceTransformer(str(write_once("base", write_encoder)), device="cpu")
set_seed(1)
rows = Dataset.from_list([{"first": draw_text(5), "second": draw_text(5), "label": i % 3} for i in range(SAMPLES)])
loss = losses.SoftmaxLoss(model, ENCODER["hidden_size"], 3)
# The library refuses weights that DDP would not synchronize. It still leaves the classifier out of its own saves.
model[0].add_module("classifier", loss.classifier)
model[0].auto_model.pooler.requires_grad_(False)
arguments = SentenceTransformerTrainingArguments(**TRAINING, ddp_find_unused_parameters=False)
SentenceTransformerTrainer(model=model, args=arguments, train_dataset=rows, loss=loss).train()
