"""Trains on a source of data with one of three loops. The weights add up at which steps each sample was trained on.

FAULTS in the environment lists `RANK:STEP` or `pod:STEP`. Each kills a rank or the pod once, when STEP steps are complete.
With two ranks, an epoch has 16 steps.
"""

import argparse
import hashlib
import io
import json
import multiprocessing
import os
import random
import signal
import tarfile
import tempfile
import time
from itertools import islice
from pathlib import Path
from unittest.mock import patch

import numpy as np
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset, IterableDataset, get_worker_info

multiprocessing.set_start_method("fork", force=True)  # The script has no `__main__` guard.

SAMPLES = 128
SHARDS = 8
BATCH = 4
RANK = int(os.environ["RANK"])

parser = argparse.ArgumentParser()
parser.add_argument("loop", choices=["loop", "lightning", "trainer"])
parser.add_argument(
    "source",
    choices=["generators", "table", "rows", "passes", "clock", "shrinking", "webdataset", "datasets", "litdata"],
)
parser.add_argument("--output-dir", type=Path, required=True)
parser.add_argument("--epochs", type=int, default=3)
parser.add_argument("--loader-workers", type=int, default=0)
parser.add_argument("--plain", action="store_true", help="use torch's DataLoader")
parser.add_argument("--persistent", action="store_true")
parser.add_argument("--subclass", action="store_true", help="train on a subclass of DataLoader")
parser.add_argument("--evaluate", action="store_true", help="read further loaders every eight steps")
parser.add_argument("--evaluation-batches", type=int, help="end the passes of the model's loader early")
parser.add_argument("--evaluate-first", action="store_true", help="also evaluate before training")
parser.add_argument("--validation-epochs", type=int, default=1, help="Lightning's check_val_every_n_epoch")
parser.add_argument("--generator", action="store_true", help="shuffle with a generator that only the loader holds")
args = parser.parse_args()
# The Trainer reads a stream on rank zero, and deals out the batches.
PART, PARTS = (0, 1) if args.loop == "trainer" else (RANK, 2)


class Augmented(Dataset):
    """Draws from a generator of its own and from a global one."""

    def __init__(self):
        self.generator = np.random.default_rng(RANK)
        self.offset = 0

    def __len__(self):
        return SAMPLES

    def __getitem__(self, index):
        return {"ids": index, "scale": self.offset + self.generator.random() + torch.rand(()).item()}


class Shuffled(IterableDataset):
    """Counts its passes, and shuffles the order of the previous pass."""

    def __init__(self):
        self.passes = 0
        self.order = list(range(PART, SAMPLES, PARTS))

    def __iter__(self):
        self.passes += 1
        random.Random(self.passes).shuffle(self.order)
        order = list(self.order)
        if args.source == "clock":
            random.Random(time.time_ns()).shuffle(order)
        if args.source == "shrinking" and self.passes == args.epochs:
            del order[len(order) // 2 :]
        yield from ({"ids": index} for index in order)


class Rows(IterableDataset):
    """Has a complete state. The last batch of the Trainer is too short, so Accelerate adds samples of the first."""

    def __init__(self):
        self.rest = []

    def __iter__(self):
        worker = get_worker_info()
        rows = range(PART, SAMPLES - 3 * (PARTS == 1), PARTS)
        self.rest = self.rest or list(rows[worker.id :: worker.num_workers] if worker else rows)
        while self.rest:
            yield {"ids": self.rest.pop(), "scale": torch.rand(()).item()}

    def state_dict(self):
        return {"rest": list(self.rest)}

    def load_state_dict(self, state):
        self.rest = list(state["rest"])


def write_shards(folder):
    if args.source == "litdata":
        from litdata.streaming.writer import BinaryWriter

        with patch.dict(os.environ, WORLD_SIZE="1"):  # It would wait for the chunks of the other ranks.
            writer = BinaryWriter(str(folder), chunk_size=SAMPLES // SHARDS)
        for index in range(SAMPLES):
            writer[index] = {"ids": index}
        writer.done()
        writer.merge()
        return
    for number, shard in enumerate(torch.arange(SAMPLES).view(SHARDS, -1).tolist()):
        if args.source == "datasets":
            (folder / f"{number}.jsonl").write_text("".join(json.dumps({"ids": index}) + "\n" for index in shard))
            continue
        with tarfile.open(folder / f"{number}.tar", "w") as archive:
            for index in shard:
                archive.addfile(tarfile.TarInfo(f"{index}.txt"), io.BytesIO())


def open_dataset():
    files = sorted(map(str, FOLDER.iterdir()))
    if args.source == "litdata":
        import litdata

        return litdata.StreamingDataset(str(FOLDER), shuffle=True)
    if args.source == "webdataset":
        import webdataset

        split = webdataset.split_by_node if PARTS > 1 else None
        data = webdataset.WebDataset(files, shardshuffle=SHARDS, detshuffle=True, seed=1, nodesplitter=split)
        return data.compose(webdataset.detshuffle(24, seed=1)).map(lambda sample: {"ids": int(sample["__key__"])})
    if args.source == "datasets":
        from datasets import load_dataset
        from datasets.distributed import split_dataset_by_node

        data = load_dataset("json", data_files=files, split="train", streaming=True)
        return split_dataset_by_node(data, PART, PARTS).shuffle(seed=1, buffer_size=24)
    if args.source == "table":
        return [{"ids": index} for index in range(RANK, SAMPLES, 2)]
    return {"generators": Augmented, "rows": Rows}.get(args.source, Shuffled)()


class DeviceLoader(DataLoader):
    def __iter__(self):
        for batch in super().__iter__():
            yield {name: value.to("cpu") for name, value in batch.items()}


def open_loader():
    if args.subclass:
        kind = DeviceLoader
    elif args.plain:
        kind = DataLoader
    elif args.source == "litdata":
        from litdata import StreamingDataLoader as kind
    else:
        from torchdata.stateful_dataloader import StatefulDataLoader as kind
    options = {"num_workers": args.loader_workers, "persistent_workers": args.persistent}
    if args.subclass or args.evaluate:
        options |= {"shuffle": True, "generator": torch.Generator() if args.generator else None}
    return kind(open_dataset(), batch_size=BATCH, **options)


def inject_fault(step):
    for fault in {f"{RANK}:{step}", f"pod:{step}"} & set(os.environ.get("FAULTS", "").split()):
        if not (marker := args.output_dir / f"fault-{RANK}-{step}").exists():
            marker.touch()
            print(f"fault: {fault}", flush=True)
            time.sleep(0.5)  # The other ranks of `pod` must not be stopped before they have written their markers.
            if fault.startswith("pod"):
                os.kill(int(os.environ["DISTTRAIN_HEARTBEAT_FILE"].split("/")[2]), signal.SIGKILL)
            os.kill(os.getpid(), signal.SIGKILL)


class Tally(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.steps = torch.nn.Parameter(torch.zeros(SAMPLES))
        self.validation = open_loader() if args.evaluate else ()
        self.score = 0.0

    def forward(self, step, ids, scale=1.0, **_):
        inject_fault(step)
        if step % 8 == 0:
            batches = islice(self.validation, args.evaluation_batches)
            self.score += sum((batch["scale"] * batch["ids"]).mean().item() for batch in batches) / SAMPLES
        return -((step + self.score + torch.rand(())) * scale * self.steps[ids]).sum().float()


def train_with_loop(tally):
    dist.init_process_group("gloo")
    loader = open_loader()
    model = torch.nn.parallel.DistributedDataParallel(tally)
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    step = 0
    for epoch in range(args.epochs):
        if args.source == "datasets":
            loader.dataset.set_epoch(epoch)
        for batch in loader:
            optimizer.zero_grad()
            model(step, **batch).backward()
            optimizer.step()
            step += 1
    return step


def train_with_lightning(tally):
    import lightning

    validation = open_loader() if args.evaluate else None

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.tally = tally
            self.loader = open_loader() if args.evaluate else None

        def train_dataloader(self):
            return self.loader or open_loader()

        def training_step(self, batch, _):
            return self.tally(self.global_step, **batch)

        def val_dataloader(self):
            return validation

        def on_validation_start(self):
            if args.evaluate_first and self.global_step > 24:  # Running workers do not see this.
                validation.dataset.offset = 1

        def validation_step(self, batch, _):
            tally.score += (batch["scale"] * batch["ids"]).mean().item() / SAMPLES

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), lr=1)

    devices = int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=devices, num_nodes=2 // devices, max_epochs=args.epochs,
        logger=False, enable_progress_bar=False, enable_model_summary=False, enable_checkpointing=False,
        use_distributed_sampler=not args.evaluate, num_sanity_val_steps=2 * args.evaluate_first,
        limit_val_batches=args.evaluation_batches if args.evaluate else 0,
        val_check_interval=8 if args.evaluate else None,
        check_val_every_n_epoch=args.validation_epochs,
    )  # fmt: skip
    trainer.fit(module := Module())
    if args.evaluate:
        trainer.validate(module, verbose=False)
        tally.steps.data += tally.score
    return trainer.global_step


def train_with_trainer(tally):
    from transformers import Trainer, TrainingArguments

    class TallyTrainer(Trainer):
        def compute_loss(self, model, inputs, **_):
            return model(self.state.global_step, **inputs)

        def get_train_dataloader(self):
            return open_loader() if args.subclass else super().get_train_dataloader()

        def prediction_step(self, model, inputs, *_, **__):
            tally.score += inputs["scale"].mean().item()
            return None, None, None

    arguments = TrainingArguments(
        str(args.output_dir), max_steps=48, per_device_train_batch_size=BATCH, use_cpu=True, ddp_backend="gloo",
        optim="sgd", save_strategy="no", report_to=[], disable_tqdm=True, dataloader_num_workers=args.loader_workers,
        dataloader_persistent_workers=args.persistent, eval_strategy="steps" if args.evaluate else "no", eval_steps=8,
    )  # fmt: skip
    trainer = TallyTrainer(tally, arguments, train_dataset=open_dataset(), eval_dataset=Augmented())
    if args.evaluate_first:  # After `evaluate()`, this release of the Trainer would train without DDP.
        list(trainer.get_eval_dataloader())
    return trainer.train().global_step


FOLDER = args.output_dir / "data"
args.output_dir.mkdir(parents=True, exist_ok=True)
if RANK == 0 and not FOLDER.exists():
    draft = Path(tempfile.mkdtemp(dir=args.output_dir))
    write_shards(draft)
    draft.rename(FOLDER)
while not FOLDER.exists():
    time.sleep(0.05)
torch.manual_seed(0)
result = Tally()
steps = globals()[f"train_with_{args.loop}"](result)
digest = hashlib.sha256(result.steps.detach().numpy().tobytes()).hexdigest()[:16]
print(f"final rank={RANK} world=2 step={steps} digest={digest}\n", end="", flush=True)
dist.destroy_process_group()
