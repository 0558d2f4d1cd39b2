"""Trains the workload with Hugging Face Trainer."""

from transformers import Trainer, TrainingArguments

from benchmarks.detection.models import BATCH
from benchmarks.detection.trial import get_rank_file
from benchmarks.detection.workload import SampleNumbers, Workload

if __name__ == "__main__":
    workload = Workload()
    arguments = TrainingArguments(
        str(get_rank_file("out")),
        max_steps=workload.trial.steps,
        per_device_train_batch_size=BATCH,
        save_strategy="no",
        use_cpu=True,
        disable_tqdm=True,
        report_to=[],
    )
    optimizers = (workload.parts.optimizer, workload.parts.scheduler)
    Trainer(workload, arguments, train_dataset=SampleNumbers(), optimizers=optimizers).train()
