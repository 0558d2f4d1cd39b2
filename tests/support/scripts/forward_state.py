"""A model that counts its forward passes in every kind of state, under Lightning or a Trainer with FSDP2.

With FAULTS set to a folder, rank 1 is killed in step 4, and rank 0 in steps 7 and 11. With KILLS_POD, the last
fault also kills their pod.
"""

import argparse
import os
import signal
from pathlib import Path

import torch
from torch import nn

STEPS = 12
HAS_GPU = bool(os.environ.get("CUDA_VISIBLE_DEVICES"))


class Net(nn.Module):
    """Each kind of state counts the forward passes of training, and the loss depends on all of them."""

    def __init__(self):
        super().__init__()
        self.layer = nn.Linear(8, 1)
        self.register_buffer("small", torch.zeros(16))
        self.register_buffer("codebook", torch.zeros(512, 64))  # As in a vector quantizer or a queue of negatives.
        self.teacher = nn.Parameter(torch.zeros(8), requires_grad=False)  # As in a momentum encoder.
        self.extra = 0
        self.own = torch.zeros(())  # It differs between the ranks, and is in no state dict.

    def get_extra_state(self):
        return torch.tensor(self.extra)

    def set_extra_state(self, state):
        self.extra = int(state)

    def count(self):
        kinds = {
            "small": self.small[0],
            "codebook": self.codebook[0, 0],
            "teacher": self.teacher[0],
            "extra": self.extra,
        }
        return {name: int(value) for name, value in kinds.items()}

    def forward(self, x, labels):
        assert x.is_cpu != HAS_GPU
        self.small += 1
        self.codebook += 1
        self.teacher.data.add_(1)
        self.extra += 1
        self.own = 0.5 * self.own + x.mean()
        step = int(self.small[0])
        if "FAULTS" in os.environ and os.environ["RANK"] in {4: "1", 7: "0", 11: "0"}.get(step, ""):
            kill_once(Path(os.environ["FAULTS"], f"fault-{step}"), with_pod=step == 11 and "KILLS_POD" in os.environ)
        loss = nn.functional.mse_loss(self.layer(x) + self.own + sum(self.count().values()) / 50, labels)
        if step > 1:  # A task warms up with the initial state at each start.
            print(
                f"counts rank={os.environ['RANK']} {list(self.count().values())} loss={loss.item()}\n",
                end="",
                flush=True,
            )
        return {"loss": loss}


def kill_once(marker, with_pod):
    if not marker.exists():
        marker.touch()
        if with_pod:
            os.kill(int(os.environ["DISTTRAIN_HEARTBEAT_FILE"].split("/")[2]), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


def create():
    torch.manual_seed(0)
    return Net(), [{"x": x, "labels": x.sum(0, keepdim=True)} for x in torch.randn(256, 8)]


def run_trainer(net, rows, out, **options):
    from transformers import Trainer, TrainingArguments

    settings = TrainingArguments(
        out,
        max_steps=STEPS,
        per_device_train_batch_size=4,
        learning_rate=0.01,
        save_strategy="no",
        disable_tqdm=True,
        **options,
    )
    Trainer(net, settings, train_dataset=rows).train()


def run_fsdp(net, rows, out):
    from accelerate import DistributedType, PartialState

    # Accelerate uses FSDP only on accelerators. These two lines make it take the same path on CPU ranks.
    os.environ["ACCELERATE_USE_CPU"] = "false"
    PartialState(backend="gloo").distributed_type = DistributedType.MULTI_GPU
    config = {"state_dict_type": "SHARDED_STATE_DICT"}
    run_trainer(net, rows, out, fsdp=True, fsdp_config=config, accelerator_config={"use_configured_state": True})
    assert type(net).__name__ == "FSDPNet"


def run_lightning(net, rows, out):
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = net

        def training_step(self, batch):
            return self.net(**batch)["loss"]

        def configure_optimizers(self):
            return torch.optim.AdamW(net.layer.parameters(), 0.01)

    lightning.Trainer(
        max_steps=STEPS,
        accelerator="auto",
        strategy="ddp",
        devices=2,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        default_root_dir=out,
    ).fit(Module(), torch.utils.data.DataLoader(rows, batch_size=4))


LOOPS = {"fsdp": run_fsdp, "lightning": run_lightning}

if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("framework", choices=LOOPS)
    parser.add_argument("--output-dir", default="out")
    args = parser.parse_args()
    LOOPS[args.framework](*create(), args.output_dir)
