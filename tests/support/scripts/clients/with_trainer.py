"""Trains the common model with Hugging Face Trainer."""

import os

from common import BATCH_SIZE, EPOCHS, create_model_and_rows, print_digest
from transformers import Trainer, TrainingArguments

net, rows = create_model_and_rows()
arguments = TrainingArguments(
    os.path.join(os.environ.get("DISTTRAIN_JOB_DIR", "/tmp"), "out"),
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=BATCH_SIZE,
    learning_rate=0.01,
    use_cpu=True,
    disable_tqdm=True,
)
Trainer(net, arguments, train_dataset=rows).train()
print_digest(net)
