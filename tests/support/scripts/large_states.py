"""Programs with about 50 MB of state on each rank, whose snapshots are therefore copied in the background.

    python large_states.py --output-dir DIR KIND

FAULT acts on the last rank in the first start. It is kill, after step 24, or flip, which changes one weight just
before the snapshot of step 20. With USES_GPU, the loops train on a GPU.
"""

import argparse
import hashlib
import os
import signal
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("kind")
options = parser.parse_args()
RANK, WORLD_SIZE = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
FAULT = os.environ.get("FAULT") if (RANK, os.environ["TORCHELASTIC_RESTART_COUNT"]) == (WORLD_SIZE - 1, "0") else ""
STEPS, WIDTH = 28, 1024
DEVICE = torch.device("cpu")
if os.environ.get("USES_GPU"):
    torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
    DEVICE = torch.device(int(os.environ["LOCAL_RANK"]))


class Model(nn.Module):
    def __init__(self, layers=4):
        super().__init__()
        self.layers = nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(layers)))

    def forward(self, inputs):
        return {"loss": (self.layers(inputs) - inputs.flip(1)).square().mean()}


def end_step(step, model):
    time.sleep(0.1)
    if (FAULT, step) == ("kill", 24):
        os.kill(os.getpid(), signal.SIGKILL)
    if (FAULT, step) == ("flip", 20):
        next(model.parameters()).data[500, 500] *= -1


def join_group():
    dist.init_process_group("gloo" if DEVICE.type == "cpu" else "nccl")


def train_step(step, model, optimizer, average=None):
    loss = model(torch.randn(2, WIDTH).to(DEVICE))["loss"]
    loss.backward()
    optimizer.step()
    optimizer.zero_grad()
    if average is not None:
        average.update_parameters(model.module)
    end_step(step, model)
    return loss


def run_loop():
    """With an average of the weights."""
    join_group()
    model = DistributedDataParallel(Model().to(DEVICE))
    optimizer = torch.optim.Adam(model.parameters(), 1e-4)
    average = AveragedModel(model.module, multi_avg_fn=get_ema_multi_avg_fn(0.9))
    torch.manual_seed(RANK)
    for step in range(1, STEPS + 1):
        train_step(step, model, optimizer, average)
    return average


def run_protect():
    from disttrain_runtime import protect

    join_group()
    model = DistributedDataParallel(Model().to(DEVICE))
    optimizer = torch.optim.Adam(model.parameters(), 1e-4)
    torch.manual_seed(RANK)
    with protect(model=model, optimizer=optimizer) as session:
        for step in range(session.step + 1, STEPS + 1):
            session.end_step(train_step(step, model, optimizer))
    return model


def run_fsdp():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    join_group()
    model, mesh = Model(layers=7).to(DEVICE), init_device_mesh(DEVICE.type, (WORLD_SIZE,))
    for module in (*model.layers, model):
        fully_shard(module, mesh=mesh)
    optimizer = torch.optim.Adam(model.parameters(), 1e-4)
    torch.manual_seed(RANK)
    for step in range(1, STEPS + 1):
        train_step(step, model, optimizer)
    return model


def run_trainer(layers=4, save_strategy="no", **settings):
    from transformers import Trainer, TrainerCallback, TrainingArguments

    class Faults(TrainerCallback):
        def on_step_end(self, args, state, control, **objects):
            end_step(state.global_step, objects["model"])

    arguments = TrainingArguments(
        options.output_dir, max_steps=STEPS, per_device_train_batch_size=2, use_cpu=True, save_strategy=save_strategy,
        disable_tqdm=True, report_to=[], ddp_find_unused_parameters=False, **settings,
    )  # fmt: skip
    rows = [{"inputs": row} for row in torch.randn(200, WIDTH)]
    trainer = Trainer(Model(layers), arguments, train_dataset=rows, callbacks=[Faults()])
    trainer.train()
    return trainer.model


def run_saving_trainer():
    """It saves its last step."""
    return run_trainer(save_strategy="steps")


def run_zero():
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled, and is not needed.
    automatic = dict.fromkeys(("train_micro_batch_size_per_gpu", "gradient_clipping"), "auto")
    zero = {"stage": 3, "reduce_bucket_size": 2 * WIDTH**2}  # The default bucket takes 2 GB on each rank.
    return run_trainer(7, deepspeed={"zero_optimization": zero, **automatic})


def run_lightning():
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = Model()

        def training_step(self, batch, _):
            return self.model(batch)["loss"]

        def on_train_batch_end(self, *_):
            end_step(self.global_step, self)

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), 1e-4)

    module, devices = Module(), int(os.environ["LOCAL_WORLD_SIZE"])
    trainer = lightning.Trainer(
        accelerator="cpu", strategy="ddp", devices=devices, num_nodes=WORLD_SIZE // devices, max_steps=STEPS,
        default_root_dir=options.output_dir, logger=False, enable_checkpointing=False, enable_progress_bar=False,
    )  # fmt: skip
    trainer.fit(module, torch.utils.data.DataLoader(torch.randn(200, WIDTH), 2))
    return module


torch.manual_seed(0)
digest = hashlib.sha256()
for weight in globals()[f"run_{options.kind}"]().parameters():
    local = weight.to_local() if hasattr(weight, "to_local") else getattr(weight, "ds_tensor", weight)
    digest.update(local.detach().cpu().numpy().tobytes())
print(f"final rank={RANK} world={WORLD_SIZE} step=0 digest={digest.hexdigest()[:16]}\n", end="", flush=True)
dist.barrier()
dist.destroy_process_group()
