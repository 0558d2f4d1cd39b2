"""Wav2Vec2 with SpecAugment and a frozen feature encoder."""

import torch
from common import ENCODER, SAMPLES, TRAINING, WORDS
from transformers import Trainer, TrainingArguments, Wav2Vec2Config, Wav2Vec2ForCTC, set_seed

set_seed(1)
config = Wav2Vec2Config(
    vocab_size=len(WORDS),
    conv_dim=(16, 16),
    conv_stride=(4, 4),
    conv_kernel=(8, 4),
    num_conv_pos_embeddings=8,
    num_conv_pos_embedding_groups=2,
    mask_time_prob=0.2,
    mask_time_length=2,
    **ENCODER,
)
model = Wav2Vec2ForCTC(config)
model.freeze_feature_encoder()
rows = [{"input_values": torch.randn(640), "labels": torch.randint(2, len(WORDS), (5,))} for _ in range(SAMPLES)]
Trainer(model=model, args=TrainingArguments(**TRAINING), train_dataset=rows).train()
