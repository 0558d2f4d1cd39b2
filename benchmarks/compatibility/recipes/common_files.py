"""Writes the model and the data of the recipes that are a configuration file, in place of a download."""

import json
from pathlib import Path

from common import DECODER, SAMPLES, draw_text
from common_text import build_tokenizer
from transformers import LlamaConfig, LlamaForCausalLM, set_seed

set_seed(1)
LlamaForCausalLM(LlamaConfig(**DECODER)).save_pretrained("model")
build_tokenizer().save_pretrained("model")
rows = [{"instruction": draw_text(4), "input": "", "output": draw_text(3 + i % 4)} for i in range(SAMPLES)]
Path("data").mkdir(exist_ok=True)
Path("data/rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
Path("data/dataset_info.json").write_text(json.dumps({"rows": {"file_name": "rows.jsonl"}}))
