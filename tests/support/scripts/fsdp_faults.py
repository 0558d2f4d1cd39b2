"""A Trainer with FSDP2, dropout, accumulation, evaluation and a model that counts its forward passes.

FAULTS lists INCARNATION:RANK:STEP:KIND. The fault happens in the forward pass after STEP steps, and its kind is `rank`
or `pod`. With the kind `damage`, the snapshots that the rank holds are changed before it is killed. With `block`, the
rank waits forever, as for a collective that gloo has lost.
"""

import argparse
import hashlib
import os
import signal

import torch
from accelerate import DistributedType, ParallelismConfig, PartialState
from torch.distributed.fsdp import FSDPModule
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments, set_seed

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir", default=os.environ.get("DISTTRAIN_JOB_DIR", ".") + "/out")
parser.add_argument("--hybrid", action="store_true")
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
            with open(os.environ["DISTTRAIN_SHARD_FILES"].split(":")[0], "r+b") as file:
                file.seek(os.sysconf("SC_PAGE_SIZE"))
                file.write(bytes(64))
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
    fsdp=True,
    fsdp_config={"state_dict_type": "SHARDED_STATE_DICT"},
    parallelism_config=ParallelismConfig(dp_replicate_size=2, dp_shard_size=2) if options.hybrid else None,
)
set_seed(0)
rows = [{"input_ids": ids, "labels": ids} for ids in torch.randint(0, 64, (96, 16))]
sizes = {"vocab_size": 64, "hidden_size": 32, "intermediate_size": 64, "num_hidden_layers": 1, "num_attention_heads": 4}
model = CountingLlama(LlamaConfig(attention_dropout=0.1, **sizes))
trainer = Trainer(model=model, args=arguments, train_dataset=rows, eval_dataset=rows[:8])
trainer.train()

assert isinstance(trainer.model_wrapped, FSDPModule)
weights = [value.full_tensor() for value in model.state_dict().values()]
digest = hashlib.sha256(b"".join(value.cpu().numpy().tobytes() for value in weights)).hexdigest()[:16]
print(f"START training on {weights[0].device.type}\n", end="")
print(f"final rank={os.environ['RANK']} world={arguments.world_size} step=20 digest={digest}\n", end="", flush=True)
