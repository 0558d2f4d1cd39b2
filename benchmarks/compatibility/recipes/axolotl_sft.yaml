# `axolotl train` with LoRA.
base_model: model
seed: 1
adapter: lora
lora_r: 8
lora_alpha: 16
lora_dropout: 0.1
lora_target_linear: true
# These kernels need a GPU.
lora_mlp_kernel: false
lora_qkv_kernel: false
lora_o_kernel: false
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
