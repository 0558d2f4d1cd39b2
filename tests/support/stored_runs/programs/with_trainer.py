"""Trains the common model with Hugging Face Trainer."""

from common import BATCH_SIZE, EPOCHS, create_model_and_rows, report_weights
from transformers import Trainer, TrainingArguments

net, rows = create_model_and_rows()
arguments = TrainingArguments(
    "out",
    num_train_epochs=EPOCHS,
    per_device_train_batch_size=BATCH_SIZE,
    learning_rate=0.01,
    save_strategy="no",
    use_cpu=True,
    disable_tqdm=True,
)
Trainer(net, arguments, train_dataset=rows).train()
report_weights(net)
