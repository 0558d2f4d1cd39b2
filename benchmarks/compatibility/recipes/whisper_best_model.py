"""Whisper with SpecAugment, Adafactor, a plateau schedule, accumulation and the best model at the end."""

import torch
from common import SAMPLES, TRAINING
from transformers import (
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    WhisperConfig,
    WhisperForConditionalGeneration,
    set_seed,
)

set_seed(1)
config = WhisperConfig(
    vocab_size=22, num_mel_bins=8, d_model=16, encoder_layers=1, decoder_layers=1, encoder_attention_heads=2,
    decoder_attention_heads=2, encoder_ffn_dim=32, decoder_ffn_dim=32, max_source_positions=16, max_target_positions=8,
    pad_token_id=0, bos_token_id=1, eos_token_id=1, decoder_start_token_id=1, begin_suppress_tokens=None,
    apply_spec_augment=True, mask_time_prob=0.2, mask_time_length=2,
)  # fmt: skip
rows = [{"input_features": torch.randn(8, 32), "labels": torch.randint(2, 22, (6,))} for _ in range(SAMPLES + 8)]
arguments = Seq2SeqTrainingArguments(
    **TRAINING | {"save_steps": 2},
    optim="adafactor",
    gradient_accumulation_steps=2,
    eval_strategy="steps",
    eval_steps=2,
    lr_scheduler_type="reduce_lr_on_plateau",
    lr_scheduler_kwargs={"patience": 1, "factor": 0.5},
    load_best_model_at_end=True,
    save_total_limit=1,
)
model = WhisperForConditionalGeneration(config)
Seq2SeqTrainer(model, arguments, train_dataset=rows[:SAMPLES], eval_dataset=rows[SAMPLES:]).train()
