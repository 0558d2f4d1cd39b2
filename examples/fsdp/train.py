"""Fine-tunes all weights of DistilGPT2 on "Alice's Adventures in Wonderland" with the Hugging Face Trainer and FSDP2.

This is an ordinary script. It does not import disttrain, and it has no code to resume.

    torchrun --nproc-per-node 2 examples/fsdp/train.py --output-dir /tmp/alice
"""

import argparse
import hashlib
import os
from pathlib import Path

import torch
from accelerate import DistributedType, PartialState
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments, set_seed

TEXT = Path(__file__).parents[1] / "text" / "alice.txt"
SEQUENCE_LENGTH = 64


def main() -> None:
    """Train the model, and print a digest of its weights."""
    parser = argparse.ArgumentParser()
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--steps", type=int, default=40)
    parser.add_argument("--output-dir", default="out")
    options = parser.parse_args()

    has_gpu = torch.cuda.is_available()
    if not has_gpu:  # Accelerate uses FSDP only on accelerators. This makes it take the same path on CPU ranks.
        os.environ["ACCELERATE_USE_CPU"] = "false"
        PartialState(backend="gloo").distributed_type = DistributedType.MULTI_GPU

    set_seed(0)
    arguments = TrainingArguments(
        output_dir=options.output_dir,
        max_steps=options.steps,
        per_device_train_batch_size=1,
        learning_rate=1e-4,
        logging_steps=1,
        save_steps=20,
        save_total_limit=1,
        fsdp=True,
        fsdp_config={"state_dict_type": "SHARDED_STATE_DICT"},
        accelerator_config={"use_configured_state": not has_gpu},
        dataloader_pin_memory=has_gpu,
        disable_tqdm=True,
        report_to=[],
    )
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    tokenizer.pad_token = tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained(options.model)

    tokens = torch.tensor(tokenizer(" ".join(TEXT.read_text().split()), verbose=False)["input_ids"])
    windows = tokens.unfold(0, SEQUENCE_LENGTH, SEQUENCE_LENGTH).tolist()
    sequences = [{"input_ids": ids, "labels": ids} for ids in windows]
    trainer = Trainer(model=model, args=arguments, train_dataset=sequences, processing_class=tokenizer)
    trainer.train()

    digest = hashlib.sha256()
    for parameter in model.parameters():
        digest.update(parameter.full_tensor().detach().cpu().numpy())  # All ranks must gather each parameter.
    if trainer.is_world_process_zero():
        print(f"{type(model).__name__}, final weights {digest.hexdigest()[:16]}")


if __name__ == "__main__":
    main()
