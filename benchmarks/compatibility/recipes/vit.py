"""ViT with random augmentation that loads its best model at the end."""

import torch
from common import ENCODER, SAMPLES, TRAINING, write_once
from transformers import Trainer, TrainingArguments, ViTConfig, ViTForImageClassification, set_seed


class Images(torch.utils.data.Dataset):
    def __init__(self, count, noise):
        self.pixels = torch.randn(count, 3, 16, 16)
        self.noise = noise

    def __len__(self):
        return len(self.pixels)

    def __getitem__(self, index):
        return {"pixel_values": self.pixels[index] + self.noise * torch.randn(3, 16, 16), "labels": index % 3}


set_seed(1)
config = ViTConfig(image_size=16, patch_size=4, num_labels=3, hidden_dropout_prob=0.1, **ENCODER)
model = ViTForImageClassification.from_pretrained(write_once("base", ViTForImageClassification(config).save_pretrained))
arguments = TrainingArguments(**TRAINING, eval_strategy="steps", eval_steps=5, load_best_model_at_end=True)
Trainer(model=model, args=arguments, train_dataset=Images(SAMPLES, 0.1), eval_dataset=Images(16, 0.0)).train()
