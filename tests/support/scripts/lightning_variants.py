"""Lightning scripts that use what a resume easily gets wrong. Imports nothing of disttrain; deterministic on a CPU.

FAULTS in the environment lists kills as RANK:PLACE:STEP, where RANK may be `all`. Each happens once per output
directory. The places are `update` (right after that optimizer step), `forward` (in the step after it), `validation`,
`epoch-end`, `save` (inside the script's checkpoint), `between` (two optimizers of one batch) and `finished`.
The final digest covers the weights, the callbacks' results and the names of the script's checkpoints.
"""

import argparse
import copy
import hashlib
import importlib
import multiprocessing
import os
import signal
import threading
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, Dataset, IterableDataset
from torchmetrics import MetricCollection
from torchmetrics.classification import MulticlassAccuracy, MulticlassAUROC, MulticlassPrecision

multiprocessing.set_start_method("fork", force=True)  # The script has no `__main__` guard.

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", type=Path, required=True)
parser.add_argument("--package", default="lightning.pytorch")
parser.add_argument("--variant", default="epochs")
options = parser.parse_args()
pl = importlib.import_module(options.package)
RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
DEVICES = int(os.environ["LOCAL_WORLD_SIZE"])
completed_calls_steps = 0


def wait_for_commits():
    """Let the job finish the checkpoint that it is writing, so that a test knows from which one it resumes."""
    deadline = time.monotonic() + 10
    while any(options.output_dir.parent.glob("checkpoints/*/.writing-*")) and time.monotonic() < deadline:
        time.sleep(0.02)


def inject(place, step):
    for fault in os.environ.get("FAULTS", "").split():
        if fault in (f"{who}:{place}:{completed_calls_steps + step}" for who in (RANK, "all")):
            marker = options.output_dir / f"fault-{fault}-{RANK}"
            if not marker.exists():
                marker.parent.mkdir(parents=True, exist_ok=True)
                marker.touch()
                if place in ("forward", "between"):
                    wait_for_commits()
                if fault.startswith("all"):
                    torch.distributed.barrier()
                print(f"fault: {fault}", flush=True)
                os.kill(os.getpid(), signal.SIGKILL)


class Points(Dataset):
    """Points with fresh noise each time that they are loaded."""

    def __init__(self, count, seed):
        generator = torch.Generator().manual_seed(seed)
        self.inputs = torch.randn(count, 16, generator=generator)
        self.targets = self.inputs[:, :4].argmax(1)

    def __len__(self):
        return len(self.inputs)

    def __getitem__(self, index):
        return self.inputs[index] + 0.1 * torch.randn(16), self.targets[index]


class Stream(IterableDataset):
    """A stream of unknown length, different on each rank, that knows its position."""

    def __init__(self):
        self.points, self.position = Points(80, seed=10 + RANK), 0

    def __iter__(self):
        while self.position < len(self.points):
            self.position += 1
            yield self.points.inputs[self.position - 1], self.points.targets[self.position - 1]
        self.position = 0

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


def make_net():
    layers = [nn.Linear(16, 96), nn.BatchNorm1d(96), nn.ReLU(), nn.Dropout(0.2), nn.Linear(96, 96), nn.Linear(96, 4)]
    return nn.Sequential(*layers)


class Classifier(pl.LightningModule):
    def __init__(self, interval="epoch"):
        super().__init__()
        self.save_hyperparameters()
        self.net = make_net()
        self.teacher = copy.deepcopy(self.net[0]).requires_grad_(False)
        self.accuracy = MulticlassAccuracy(4)
        self.batches_seen, self.losses = 0, []

    def training_step(self, batch, _):
        inject("forward", self.global_step)
        self.batches_seen += 1
        logits = self.net(batch[0])
        distance = (self.net[0](batch[0]) - self.teacher(batch[0])).square().mean()
        loss = nn.functional.cross_entropy(logits, batch[1]) + 0.01 * self.batches_seen * distance
        self.accuracy(logits, batch[1])
        self.losses.append(loss.detach())
        self.log("train_loss", loss, on_step=True, on_epoch=True, sync_dist=True)
        self.log("train_accuracy", self.accuracy, on_step=False, on_epoch=True)
        return loss

    def optimizer_step(self, *arguments):
        super().optimizer_step(*arguments)
        inject("update", self.global_step + 1)

    def on_train_batch_end(self, outputs, *_):
        assert outputs["loss"].isfinite()
        for teacher, student in zip(self.teacher.parameters(), self.net[0].parameters(), strict=True):
            teacher.data.lerp_(student.data, 0.1)

    def on_train_epoch_end(self):
        inject("epoch-end", self.global_step)
        _ = self.trainer.callback_metrics  # On rank zero the progress bar has already reduced them.
        self.all_gather(torch.stack(self.losses))
        self.losses.clear()

    def validation_step(self, batch, index):
        if index == 1 and not self.trainer.sanity_checking:
            inject("validation", self.global_step)
        self.log("val_loss", nn.functional.cross_entropy(self.net(batch[0]), batch[1]), sync_dist=True)

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.net.parameters(), lr=1e-2)
        schedulers = torch.optim.lr_scheduler
        if self.hparams.interval == "step":
            steps = self.trainer.estimated_stepping_batches
            return [optimizer], [{"scheduler": schedulers.OneCycleLR(optimizer, 0.02, steps), "interval": "step"}]
        plateau = schedulers.ReduceLROnPlateau(optimizer, factor=0.7, patience=0, threshold=0.3)
        return [optimizer], [schedulers.StepLR(optimizer, 1, 0.8), {"scheduler": plateau, "monitor": "train_loss"}]


class Adversaries(pl.LightningModule):
    """Leaves gradients behind from one batch to the next."""

    def __init__(self):
        super().__init__()
        self.automatic_optimization = False
        self.generator, self.critic = make_net(), nn.Linear(4, 1)

    def training_step(self, batch, _):
        inject("forward", self.global_step)
        for optimizer, sign in zip(self.optimizers(), (1, -1), strict=True):
            loss = sign * self.critic(self.generator(batch[0] + torch.randn(16))).tanh().mean()
            inject("between", self.global_step)
            self.manual_backward(loss)
            optimizer.step()
            optimizer.zero_grad()
        self.lr_schedulers().step()
        self.log("loss", loss)

    def configure_optimizers(self):
        optimizers = [torch.optim.Adam(part.parameters(), lr=1e-2) for part in (self.generator, self.critic)]
        return optimizers, [torch.optim.lr_scheduler.ExponentialLR(optimizers[0], 0.95)]


class Sharded(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = nn.Sequential(nn.Linear(16, 32), nn.Dropout(0.2), nn.Linear(32, 4))

    def configure_model(self):
        from torch.distributed.fsdp import fully_shard

        fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

    def training_step(self, batch, _):
        inject("forward", self.global_step)
        return nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), lr=1e-2)


class Average(pl.Callback):
    """Has no `state_dict`, and set-up hooks that have another effect when they run a second time."""

    def __init__(self):
        self.rate = 0.05
        self.outputs = []
        self.areas = []
        self.area = MulticlassAUROC(4)
        self.scores = MetricCollection([MulticlassAccuracy(4), MulticlassPrecision(4)])  # They share their tensors.
        self.local = threading.local()

    def setup(self, trainer, module, stage):
        self.rate *= 2
        module.net[4].register_forward_hook(lambda _, __, output: output * 0.9)

    def on_fit_start(self, trainer, module):
        self.shadow = {name: value.detach().clone() for name, value in module.named_parameters()}
        assert vars(self.local).setdefault("wrapper", trainer.model) is trainer.model

    def on_train_start(self, trainer, module):
        self.initial = copy.deepcopy(module.net[0])
        self.initial_norm = module.net[0].weight.norm().item()
        self.distance = torch.zeros(())

    @torch.no_grad()
    def on_train_batch_end(self, trainer, module, outputs, batch, _):
        for name, value in module.named_parameters():
            self.shadow[name].lerp_(value, self.rate)
        self.outputs.append(outputs["loss"])
        self.distance += (module.net[0].weight - self.initial.weight).norm() / self.initial_norm
        self.area.update(torch.rand(8, 4), batch[1])

    def on_train_epoch_end(self, trainer, module):
        self.areas.append(self.area.compute().item())
        self.area.reset()
        self.scores.update(torch.rand(32, 4), torch.arange(32) % 4)

    def on_train_end(self, trainer, module):
        module.load_state_dict(self.shadow, strict=False)


class LockDuringBatch(pl.Callback):
    """Fails if one of its hooks runs without the other."""

    def __init__(self):
        self.lock = threading.Lock()

    def on_train_batch_start(self, *_):
        assert self.lock.acquire(blocking=False)

    def on_train_batch_end(self, *_):
        self.lock.release()


class SavedByRankZero(pl.Callback):
    def on_save_checkpoint(self, trainer, module, checkpoint):
        torch.rand(1)
        if trainer.is_global_zero:
            checkpoint["note"] = "saved"

    def on_load_checkpoint(self, trainer, module, checkpoint):
        assert checkpoint["note"] == "saved"


class KillInSave(pl.callbacks.ModelCheckpoint):
    def _save_checkpoint(self, trainer, filepath):
        save = torch.save
        torch.save = lambda *a, **k: (inject("save", trainer.global_step), save(*a, **k))
        try:
            super()._save_checkpoint(trainer, filepath)
        finally:
            torch.save = save


def make_loader(count, seed=1, **arguments):
    return DataLoader(Points(count * WORLD_SIZE, seed), batch_size=8, **arguments)


def fit(model, train, validation=None, **arguments):
    global completed_calls_steps
    arguments = {"strategy": "ddp" if WORLD_SIZE > 1 else "auto", "logger": False, **arguments}
    trainer = pl.Trainer(
        accelerator="cpu", devices=DEVICES, num_nodes=WORLD_SIZE // DEVICES, default_root_dir=options.output_dir,
        enable_progress_bar=options.variant == "epochs", enable_model_summary=False, **arguments,
    )  # fmt: skip
    trainer.fit(model, train, validation)
    inject("finished", trainer.global_step)
    completed_calls_steps += trainer.global_step
    return trainer


def train_epochs():
    """Ten steps per epoch, with validation and the default logger, until EarlyStopping ends it after 50 steps."""
    best = KillInSave(monitor="val_loss", save_top_k=2, save_last=True)
    stop = pl.callbacks.EarlyStopping("val_loss", min_delta=10, patience=4)
    loaders = make_loader(80, shuffle=True), make_loader(24, seed=2)
    trainer = fit(Classifier(), *loaders, max_epochs=8, callbacks=[best, stop], logger=True)
    names = sorted(path.name for path in Path(best.dirpath).glob("*.ckpt"))
    metrics = [trainer.callback_metrics[name].item() for name in ("train_loss_epoch", "train_accuracy", "val_loss")]
    return trainer, [names, Path(best.best_model_path).name, best.best_model_score.item(), stop.stopped_epoch, metrics]


def train_steps():
    """Four steps per epoch, of up to three batches each, with loader workers and validation within the epoch."""
    train = make_loader(80, shuffle=True, num_workers=1)
    validation = make_loader(16, seed=2, num_workers=1, persistent_workers=True)
    arguments = {"max_steps": 14, "accumulate_grad_batches": 3, "val_check_interval": 4, "gradient_clip_val": 1.0}
    return fit(Classifier("step"), train, validation, num_sanity_val_steps=0, **arguments), []


def train_stream():
    from torchdata.stateful_dataloader import StatefulDataLoader

    return fit(Classifier(), StatefulDataLoader(Stream(), batch_size=8), max_epochs=3), []


def train_manual():
    loader = make_loader(80, shuffle=True)
    return fit(Adversaries(), loader, max_epochs=3, strategy="ddp_find_unused_parameters_true"), []


def train_swa():
    """Averages from step 10 on. A fifth epoch computes the statistics of BatchNorm."""
    averaging = pl.callbacks.StochasticWeightAveraging(0.01, swa_epoch_start=2, annealing_epochs=2)
    return fit(Classifier("step"), make_loader(80, shuffle=True), max_epochs=4, callbacks=[averaging]), []


def train_frozen():
    """Has enough frozen weights for a snapshot to leave them out."""
    model = Classifier()
    model.table = nn.Embedding(5000, 1000).requires_grad_(False)
    return fit(model, make_loader(80, shuffle=True), max_epochs=1), []


def train_callback():
    average = Average()
    callbacks = [average, SavedByRankZero(), LockDuringBatch()]
    trainer = fit(Classifier(), make_loader(80, shuffle=True), max_epochs=3, callbacks=callbacks)
    return trainer, [sum(average.outputs).item(), average.distance.item(), average.areas, average.scores.compute()]


def train_sharded():
    class OwnStrategy(pl.strategies.ModelParallelStrategy):
        pass

    strategy = OwnStrategy(data_parallel_size=WORLD_SIZE, tensor_parallel_size=1)
    return fit(Sharded(), make_loader(80, shuffle=True), max_epochs=3, strategy=strategy), []


def train_folds():
    """Three calls of 20 steps that differ only in their data, and share the output directory."""
    results = []
    for fold in range(3):
        trainer = fit(Classifier(), make_loader(80, seed=fold, shuffle=True), max_epochs=2)
        results.append([digest(trainer.lightning_module), trainer.callback_metrics["train_loss_epoch"].item()])
    return trainer, results


def digest(model, extra=()):
    found = hashlib.sha256(repr(extra).encode())
    for _, tensor in sorted(model.state_dict().items()):
        found.update((tensor.to_local() if hasattr(tensor, "to_local") else tensor).detach().numpy().tobytes())
    return found.hexdigest()[:16]


torch.set_num_threads(1)
pl.seed_everything(0, workers=True)
last_trainer, outcome = globals()[f"train_{options.variant}"]()
print(f"\noutcome rank={RANK} {digest(last_trainer.lightning_module)} {outcome}\n", end="", flush=True)
result = f"step={last_trainer.global_step} digest={digest(last_trainer.lightning_module, outcome)}"
print(f"final rank={RANK} world={WORLD_SIZE} {result}\n", end="", flush=True)
