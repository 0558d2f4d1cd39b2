"""Trainer on shuffled webdataset shards."""

import json

import webdataset
from common import DECODER, SAMPLES, TRAINING, draw_token_rows, write_once
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    Trainer,
    TrainingArguments,
    set_seed,
)


def write_shards(folder):
    with webdataset.ShardWriter(str(folder / "%d.tar"), maxcount=SAMPLES // 4, verbose=0) as writer:
        for index, row in enumerate(rows):
            writer.write({"__key__": str(index), "json": row})


set_seed(1)
model = LlamaForCausalLM(LlamaConfig(**DECODER))
rows = draw_token_rows()
shards = sorted(map(str, write_once("data", write_shards).iterdir()))
# Rank 0 reads all shards, and the Trainer sends each rank its part of a batch.
stream = webdataset.WebDataset(shards, shardshuffle=4, detshuffle=True, seed=1, nodesplitter=None)
stream = stream.compose(webdataset.detshuffle(12, seed=1)).map(lambda sample: json.loads(sample["json"]))
Trainer(model=model, args=TrainingArguments(**TRAINING), train_dataset=stream).train()
