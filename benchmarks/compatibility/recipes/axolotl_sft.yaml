# `axolotl train` with full fine-tuning.
# With LoRA, two undisturbed runs have other weights after the first step despite the seed, so nothing can be compared.
base_model: model
seed: 1
datasets:
  - path: data/rows.jsonl
    type: alpaca
dataset_num_proc: 1
sequence_len: 128
output_dir: out
bf16: false
# Without this, Axolotl places each of several ranks on the accelerator that has its index.
max_memory: {cpu: 1GiB}
logging_steps: 1
max_steps: 12
save_steps: 5
micro_batch_size: 4
gradient_accumulation_steps: 1
learning_rate: 1.0e-2
