"""Sentence embeddings with in-batch negatives."""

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
anchors = [draw_text(5) for _ in range(SAMPLES)]
rows = Dataset.from_list([{"anchor": anchor, "positive": anchor + draw_text(3)} for anchor in anchors])
loss = losses.MultipleNegativesRankingLoss(model)
arguments = SentenceTransformerTrainingArguments(**TRAINING, ddp_find_unused_parameters=True)
SentenceTransformerTrainer(model=model, args=arguments, train_dataset=rows, loss=loss).train()
