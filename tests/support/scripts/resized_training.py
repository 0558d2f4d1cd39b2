"""A Trainer or a Lightning script without dropout, whose samples have unequal numbers of tokens.

    torchrun --nproc-per-node 4 resized_training.py --output-dir OUT trainer|lightning

The last batch of an epoch is short. Rank 0 prints `record …` for each update, evaluation and save, and writes the
initial and the final weights to OUT/weights.pt. With STOP_STEPS="5 9", the ranks get SIGTERM in step 5 of the first
start and in step 9 of the second. STEP_SECONDS makes each forward pass in training that much longer.
"""

import argparse
import copy
import os
import random
import signal
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler, IterableDataset

parser = argparse.ArgumentParser()
parser.add_argument("framework", choices=["trainer", "lightning"])
parser.add_argument("--output-dir", type=Path, required=True)
parser.add_argument("--samples", type=int, default=67)
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--more-epochs", type=int, default=0, help="Call Lightning's fit a second time.")
parser.add_argument("--max-steps", type=int, default=-1)
parser.add_argument("--accumulation", type=int, default=2)
parser.add_argument("--drop-last", action="store_true")
parser.add_argument("--fsdp", action="store_true", help="Shard the Trainer's model.")
parser.add_argument("--stream", action="store_true")
parser.add_argument("--derived-batch", action="store_true", help="Divide 8 samples by the number of ranks.")
parser.add_argument("--derived-schedule", action="store_true", help="Compute the warm-up from the number of ranks.")
parser.add_argument("--own-sampler", action="store_true", help="Create a DistributedSampler only for several ranks.")
parser.add_argument("--derived-length", action="store_true", help="Compute max_steps and the rate from it.")
parser.add_argument("--loss", choices=["own", "added", "constant"], help="Compute the loss in the script.")
parser.add_argument("--noise", action="store_true", help="Multiply each loss by a random number, without a seed.")
parser.add_argument("--moving-buffer", action="store_true", help="Move a buffer of that model in each batch.")
parser.add_argument("--teacher", action="store_true", help="Move a copy of Lightning's model in each batch.")
parser.add_argument("--own-rate", action="store_true", help="Warm up for Lightning's batches of an epoch.")
parser.add_argument("--limit-validation", action="store_true")
parser.add_argument("--stages", action="store_true", help="Assign another stage to the dataset in step 2.")
ARGS = parser.parse_args()
RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
BATCH_SIZE = 8 // WORLD_SIZE if ARGS.derived_batch else 2
WARM_UP_STEPS = 16 // WORLD_SIZE if ARGS.derived_schedule else 3
VOCABULARY = 32
FACTOR = WORLD_SIZE
RATE = 0.005 * WORLD_SIZE if ARGS.derived_length else 0.01
if ARGS.derived_length:
    ARGS.max_steps = 24 // WORLD_SIZE


def create_rows(count, seed):
    generator = torch.Generator().manual_seed(seed)
    tokens = (torch.randint(VOCABULARY, (count, 1), generator=generator) + torch.arange(12) * 3) % VOCABULARY
    lengths = torch.randint(3, 13, (count, 1), generator=generator)
    labels = tokens.masked_fill(torch.arange(12) >= lengths, -100)
    return [{"input_ids": row, "labels": label} for row, label in zip(tokens, labels, strict=True)]


class Stream(IterableDataset):
    def __iter__(self):
        return iter(create_rows(ARGS.samples, 0))


class StagedRows(Dataset):
    def __init__(self):
        self.rows, self.stage = create_rows(ARGS.samples, 0), "easy"

    def __len__(self):
        return len(self.rows)

    def __getitem__(self, index):
        return self.rows[index]


STAGED = StagedRows() if ARGS.stages else None


def record(text):
    if RANK == 0:
        print(f"record {text}", flush=True)


def begin_step(step):
    if STAGED:
        STAGED.stage = "hard" if step == 2 else STAGED.stage
        record(f"stage {STAGED.stage} in step {step}")
    stops = os.environ.get("STOP_STEPS", "").split()[int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")) :]
    if stops[:1] == [str(step)]:
        os.kill(os.getpid(), signal.SIGTERM)


def sleep(module, _inputs):
    if module.training:
        time.sleep(float(os.environ.get("STEP_SECONDS", "0")))


def disturb(loss):
    """Add what the options ask for. A constant hides from the runtime that the loss depends on the number of ranks."""
    return (
        loss
        * (FACTOR if ARGS.loss == "constant" else 1)
        * (random.SystemRandom().lognormvariate(0, 1) if ARGS.noise else 1)
    )


def flatten(model):
    return torch.cat([getattr(each, "full_tensor", each.clone)().detach().flatten() for each in model.parameters()])


def run_trainer():
    from accelerate import DistributedType, PartialState
    from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments

    class Recorder(TrainerCallback):
        def on_step_begin(self, args, state, control, optimizer, **_):
            record(f"step {state.global_step + 1} of {state.max_steps} lr {optimizer.param_groups[0]['lr']:.6f}")
            begin_step(state.global_step + 1)

        def on_evaluate(self, args, state, control, **_):
            record(f"evaluation {state.global_step} epoch {state.epoch:.3f}")

        def on_save(self, args, state, control, **_):
            record(f"save {state.global_step}")

    class OwnLossTrainer(Trainer):
        def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
            if ARGS.loss == "added":
                loss, outputs = super().compute_loss(model, inputs, True, num_items_in_batch)
                loss = loss + 10 * outputs.logits.square().mean()
            else:
                outputs = model(**inputs)
                loss = disturb(outputs.loss)
            return (loss, outputs) if return_outputs else loss

    placement = {"use_cpu": True}
    if ARGS.fsdp:  # Accelerate uses FSDP only on accelerators. This makes it take the same path on CPU ranks.
        os.environ["ACCELERATE_USE_CPU"] = "false"
        PartialState(backend="gloo").distributed_type = DistributedType.MULTI_GPU
        placement = {"fsdp": True, "accelerator_config": {"use_configured_state": True}, "dataloader_pin_memory": False}
    arguments = TrainingArguments(
        ARGS.output_dir, per_device_train_batch_size=BATCH_SIZE, num_train_epochs=ARGS.epochs,
        gradient_accumulation_steps=ARGS.accumulation, max_steps=ARGS.max_steps, learning_rate=RATE,
        lr_scheduler_type="cosine", warmup_steps=WARM_UP_STEPS, eval_strategy="epoch", save_steps=7,
        dataloader_drop_last=ARGS.drop_last, disable_tqdm=True, report_to="none", **placement,
    )  # fmt: skip
    sizes = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    model = LlamaForCausalLM(LlamaConfig(vocab_size=VOCABULARY, **sizes))
    model.register_forward_pre_hook(sleep)
    initial = flatten(model)
    rows = Stream() if ARGS.stream else STAGED or create_rows(ARGS.samples, 0)
    kind = OwnLossTrainer if ARGS.loss else Trainer
    kind(model, arguments, train_dataset=rows, eval_dataset=create_rows(32, 1), callbacks=[Recorder()]).train()
    return initial, flatten(model)


def run_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layers = nn.Sequential(nn.Embedding(VOCABULARY, 16), nn.Tanh(), nn.Linear(16, VOCABULARY))
            self.teacher = copy.deepcopy(self.layers).requires_grad_(False) if ARGS.teacher else None
            self.layers.register_forward_pre_hook(sleep)
            if ARGS.moving_buffer:
                self.register_buffer("average", torch.zeros(VOCABULARY))

        def on_train_batch_end(self, *_):
            if ARGS.moving_buffer:
                self.average.lerp_(self.layers[2].bias.detach(), 0.1)
            if self.teacher is not None:
                for slow, fast in zip(self.teacher.parameters(), self.layers.parameters(), strict=True):
                    slow.lerp_(fast.detach(), 0.1)

        def training_step(self, batch, _index):
            logits = self.layers(batch["input_ids"][:, :-1])
            return disturb(nn.functional.cross_entropy(logits.transpose(1, 2), batch["labels"][:, 1:]))

        def validation_step(self, batch, index):
            self.log("loss", self.training_step(batch, index), sync_dist=True)

        def on_before_optimizer_step(self, optimizer):
            total = self.trainer.estimated_stepping_batches
            if ARGS.own_rate:
                optimizer.param_groups[0]["lr"] = RATE * (self.global_step + 1) / self.trainer.num_training_batches
            record(f"step {self.global_step + 1} of {total} lr {optimizer.param_groups[0]['lr']:.6f}")
            begin_step(self.global_step + 1)

        def on_validation_end(self):
            record(f"evaluation {self.global_step} epoch {self.current_epoch}")
            if ARGS.limit_validation:
                record(f"loss {self.trainer.callback_metrics['loss']:.3f}")

        def configure_optimizers(self):
            total = self.trainer.estimated_stepping_batches
            optimizer = torch.optim.AdamW(self.layers.parameters(), RATE)
            schedule = torch.optim.lr_scheduler.LambdaLR(
                optimizer, lambda step: min((step + 1) / WARM_UP_STEPS, 1) * (1 - step / total)
            )
            return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}

    model = Module()
    initial = flatten(model)
    rows = Stream() if ARGS.stream else STAGED or create_rows(ARGS.samples, 0)
    sampler = DistributedSampler(rows, WORLD_SIZE, RANK, seed=7) if ARGS.own_sampler and WORLD_SIZE > 1 else None
    shuffle = None if sampler or ARGS.stream else True
    loader = DataLoader(rows, BATCH_SIZE, shuffle, sampler, drop_last=ARGS.drop_last)
    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    # A limit on the steps comes with an interval that continues across the epochs.
    validation = {"val_check_interval": 6, "check_val_every_n_epoch": None} if ARGS.max_steps > 0 else {}
    trainer = lightning.Trainer(
        accelerator="cpu", devices=devices, num_nodes=WORLD_SIZE // devices, default_root_dir=ARGS.output_dir,
        max_epochs=ARGS.epochs, max_steps=ARGS.max_steps, accumulate_grad_batches=ARGS.accumulation, logger=False,
        enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0,
        limit_val_batches=1 if ARGS.limit_validation else None,
        **(validation or {"val_check_interval": 0.5}),
    )  # fmt: skip
    trainer.fit(model, loader, DataLoader(create_rows(32, 1), 1 if ARGS.limit_validation else 8))
    if ARGS.more_epochs:
        trainer.fit_loop.max_epochs += ARGS.more_epochs
        trainer.fit(model, loader)
    return initial, flatten(model)


torch.manual_seed(0)
weights = run_trainer() if ARGS.framework == "trainer" else run_lightning()
if RANK == 0:
    ARGS.output_dir.mkdir(parents=True, exist_ok=True)
    torch.save(weights, ARGS.output_dir / "weights.pt")
