"""A loop of 42 steps with DeepSpeed that never saves. It has dropout, buffers, a frozen layer and accumulation."""

import argparse
import hashlib
import multiprocessing

import deepspeed
import torch
from deepspeed.utils import RepeatingLoader, safe_get_full_fp32_param
from torch import nn
from torch.utils.data import TensorDataset

multiprocessing.set_start_method("fork", force=True)  # The script has no `__main__` guard.

parser = argparse.ArgumentParser()
parser.add_argument("--output-dir")
parser.add_argument("style", choices=["epochs", "repeating"])
parser.add_argument("--stage", type=int, default=3)
parser.add_argument("--precision", choices=["fp32", "bf16", "fp16"], default="fp32")
parser.add_argument("--large", action="store_true", help="Add so many frozen weights that snapshots omit them.")
options = parser.parse_args()


class Model(nn.Sequential):
    calls = 0

    def forward(self, inputs, labels):
        self.calls += 1
        logits = super().forward(inputs.to(self[0].weight.dtype)).float()
        return nn.functional.cross_entropy(logits, labels, label_smoothing=1 / self.calls)


deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # It would be compiled, and is not needed.
deepspeed.get_accelerator().is_fp16_supported = lambda: True
torch.manual_seed(0)
model = Model(nn.Linear(16, 33), nn.Linear(33, 33), nn.BatchNorm1d(33), nn.ReLU(), nn.Dropout(0.1), nn.Linear(33, 5))
if options.large:
    model[0].unused = nn.Embedding.from_pretrained(torch.ones(18_000, 1000))
model.to({"fp32": torch.float32, "bf16": torch.bfloat16, "fp16": torch.float16}[options.precision])
model[0].requires_grad_(False)
trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
optimizer = torch.optim.AdamW([{"params": trained[:2]}, {"params": trained[2:], "weight_decay": 0}], lr=1e-2)
dataset = TensorDataset(torch.randn(448, 16), torch.randint(5, (448,)))
config = {
    "train_micro_batch_size_per_gpu": 8,
    "gradient_accumulation_steps": 2,
    "gradient_clipping": 1.0,
    "zero_optimization": {"stage": options.stage, "reduce_bucket_size": 100_000, "allgather_bucket_size": 100_000},
    "bf16": {"enabled": options.precision == "bf16"},
    "fp16": {"enabled": options.precision == "fp16", "initial_scale_power": 20, "loss_scale_window": 3},
}

config["scheduler"] = {"type": "WarmupDecayLR", "params": {"warmup_num_steps": 10, "total_num_steps": 50}}
engine, _, loader, _ = deepspeed.initialize(model=model, optimizer=optimizer, training_data=dataset, config=config)
if options.style == "epochs":
    for epoch in range(3):
        loader.data_sampler.set_epoch(epoch)
        for batch in loader:
            engine.backward(engine(*batch))
            engine.step()
else:
    batches = RepeatingLoader(loader)
    while engine.global_steps < 42:
        engine.backward(engine(*next(batches)))
        engine.step()

tensors = [*(map(safe_get_full_fp32_param, trained) if options.stage else trained), *model.buffers()]
digest = hashlib.sha256(b"".join(tensor.detach().float().numpy().tobytes() for tensor in tensors)).hexdigest()[:16]
result = f"step={engine.global_steps} digest={digest} skipped={engine.skipped_steps} wrapper={type(engine).__name__}"
print(f"final rank={engine.global_rank} world=2 {result}\n", end="", flush=True)
