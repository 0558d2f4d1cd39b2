"""A Trainer with FSDP2, dropout, accumulation, evaluation and a model that counts its forward passes.

FAULTS lists INCARNATION:RANK:STEP:KIND. The fault happens in the forward pass after STEP steps, and its kind is `rank`,
`pod` or `all`, which every rank must have and which waits for pending checkpoints.
With the kind `damage`, the snapshots that the rank holds are changed before it is killed. With `block`, the
rank waits forever, as for a collective that gloo has lost.
"""

import argparse
import hashlib
import os
import signal
import tempfile
import time
from pathlib import Path

import torch
from accelerate import DistributedType, ParallelismConfig, PartialState
from safetensors.torch import save_model
from torch.distributed.fsdp import FSDPModule
from torch.distributed.tensor import DTensor
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainerCallback, TrainingArguments, set_seed

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", default=os.environ.get("DISTTRAIN_JOB_DIR", ".") + "/out")
parser.add_argument("--hybrid", action="store_true")
parser.add_argument("--gathered", action="store_true", help="Evaluate before each snapshot and restore.")
parser.add_argument("--tensor", action="store_true", help="Let from_pretrained shard the model over pairs of ranks.")
options = parser.parse_args()

if not torch.accelerator.is_available():  # Accelerate uses FSDP only on accelerators.
    os.environ["ACCELERATE_USE_CPU"] = "false"
    PartialState(backend="gloo").distributed_type = DistributedType.MULTI_GPU


def inject_fault():
    place = f"{os.environ.get('DISTTRAIN_INCARNATION')}:{os.environ['RANK']}:{trainer.state.global_step}:"
    for fault in (fault for fault in os.environ.get("FAULTS", "").split() if fault.startswith(place)):
        if fault.endswith("block"):
            torch.futures.Future().wait()
        if fault.endswith("damage"):
            for path in os.environ["DISTTRAIN_SHARD_FILES"].split(":")[:2]:  # A small part has two generations.
                with open(path, "r+b") as file:
                    size = file.seek(0, os.SEEK_END)
                    file.seek(size // 4)  # The position comes before the weights, and the index after them.
                    file.write(bytes(size // 4))
        if fault.endswith("all"):
            while any(Path(options.output_dir).parent.glob("checkpoints/*/.writing-*")):
                time.sleep(0.02)
            torch.distributed.barrier()
        if fault.endswith("pod"):
            os.kill(int(os.environ["DISTTRAIN_HEARTBEAT_FILE"].split("/")[2]), signal.SIGKILL)
        os.kill(os.getpid(), signal.SIGKILL)


class CountingLlama(LlamaForCausalLM):
    def __init__(self, config):
        super().__init__(config)
        self.passes = 0

    def forward(self, input_ids, labels):
        output = super().forward(input_ids=input_ids, labels=labels, use_cache=False)
        if self.training:
            self.passes += 1
            inject_fault()
        return {"loss": output.loss * (1 + self.passes % 3)}


class Evaluation(TrainerCallback):
    def on_step_end(self, *_, **__):
        with torch.no_grad():
            model.eval()(**{name: ids[None] for name, ids in rows[0].items()})
        assert not all(isinstance(parameter, DTensor) for parameter in model.parameters()), "nothing is gathered"

    on_train_begin = on_step_end


class CountingTrainer(Trainer):
    def save_model(self, output_dir=None, **kwargs):
        if self.args.should_save and Path(output_dir).parent == Path(options.output_dir):
            with Path(options.output_dir).with_name("writes.log").open("a") as log:
                print(Path(output_dir).name, file=log)
        super().save_model(output_dir, **kwargs)


def load_in_parallel(whole):
    from transformers.distributed import DistributedConfig

    mesh = DistributedConfig(tp_size=2, fsdp_size=arguments.world_size // 2)
    with tempfile.TemporaryDirectory() as folder:
        save_model(whole, f"{folder}/model.safetensors")
        whole.config.save_pretrained(folder)
        return CountingLlama.from_pretrained(folder, distributed_config=mesh)


fsdp = {"state_dict_type": "SHARDED_STATE_DICT"} | ({"reshard_after_forward": False} if options.gathered else {})
arguments = TrainingArguments(
    options.output_dir,
    max_steps=20,
    save_steps=10,
    eval_strategy="steps",
    eval_steps=4,
    per_device_train_batch_size=2,
    gradient_accumulation_steps=2,
    prediction_loss_only=True,
    learning_rate=3e-3,
    optim="adamw_torch",
    disable_tqdm=True,
    dataloader_pin_memory=False,
    accelerator_config={"use_configured_state": not torch.accelerator.is_available()},
    **({"save_only_model": True} if options.tensor else {"fsdp": True, "fsdp_config": fsdp}),
    parallelism_config=ParallelismConfig(dp_replicate_size=2, dp_shard_size=2) if options.hybrid else None,
)
set_seed(0)
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(0, 64, (96, 16))]
sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 4}
model = CountingLlama(LlamaConfig(attention_dropout=0.1, **sizes))
model = load_in_parallel(model) if options.tensor else model
trainer = CountingTrainer(model=model, args=arguments, train_dataset=rows, eval_dataset=rows[:8])
if options.gathered:
    trainer.add_callback(Evaluation())
trainer.train()

assert model.tp_size == 2 if options.tensor else isinstance(trainer.model_wrapped, FSDPModule)
weights = [value.full_tensor() if isinstance(value, DTensor) else value for value in model.state_dict().values()]
digest = hashlib.sha256(b"".join(value.cpu().numpy().tobytes() for value in weights)).hexdigest()[:16]
print(f"START training on {weights[0].device.type}\n", end="")
print(f"final rank={os.environ['RANK']} world={arguments.world_size} step=20 digest={digest}\n", end="", flush=True)
