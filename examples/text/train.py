"""Train a character-level transformer on Alice in Wonderland with plain PyTorch.

    torchrun --nproc-per-node 2 examples/text/train.py --steps 100

The script does not import disttrain. It reads the usual torchrun variables (RANK, WORLD_SIZE, MASTER_ADDR and so on)
and uses DistributedDataParallel. If DISTTRAIN_JOB_DIR is set, it saves checkpoints there and resumes from the latest
one after a restart.
"""

from __future__ import annotations

import argparse
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from safetensors import safe_open
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.nn import functional
from torch.nn.parallel import DistributedDataParallel

TEXT_FILE = Path(__file__).with_name("alice.txt")
CONTEXT_LENGTH = 64


class Transformer(nn.Module):
    """A causal transformer that maps tokens of shape (batch, length) to logits of shape (batch, length, vocab)."""

    def __init__(self, vocab_size: int, width: int = 96, heads: int = 4, layers: int = 2) -> None:
        super().__init__()
        self.token = nn.Embedding(vocab_size, width)
        self.position = nn.Embedding(CONTEXT_LENGTH, width)
        layer = nn.TransformerEncoderLayer(width, heads, 4 * width, dropout=0.1, batch_first=True, norm_first=True)
        self.layers = nn.TransformerEncoder(layer, layers, enable_nested_tensor=False)
        self.head = nn.Linear(width, vocab_size)

    def forward(self, text: Tensor) -> Tensor:
        length = text.shape[1]
        mask = nn.Transformer.generate_square_subsequent_mask(length, device=text.device)
        hidden = self.token(text) + self.position(torch.arange(length, device=text.device))
        return self.head(self.layers(hidden, mask=mask, is_causal=True))


class Checkpointer:
    """Saves and restores the model, the AdamW state and the step in a single safetensors file."""

    def __init__(self, directory: str | None, model: nn.Module, optimizer: torch.optim.Optimizer) -> None:
        self.path = Path(directory) / "text.safetensors" if directory else None
        self.model, self.optimizer = model, optimizer

    def load(self) -> int:
        """Restore the checkpoint, if there is one, and return the number of completed steps."""
        if self.path is None or not self.path.exists():
            return 0
        with safe_open(self.path, framework="pt") as file:
            tensors = {name: file.get_tensor(name) for name in file.keys()}  # noqa: SIM118 - not a mapping
            step = int(file.metadata()["step"])
        self.model.load_state_dict({name: tensors[f"model.{name}"] for name in self.model.state_dict()})
        for index, parameter in enumerate(self.model.parameters()):
            self.optimizer.state[parameter] = {
                name: tensors[f"optimizer.{index}.{name}"].to("cpu" if name == "step" else parameter.device)
                for name in ("step", "exp_avg", "exp_avg_sq")
            }
        return step

    def save(self, step: int) -> None:
        """Write the checkpoint atomically, so that a crash leaves either the old file or the new one."""
        if self.path is None:
            return
        tensors = {f"model.{name}": value.contiguous() for name, value in self.model.state_dict().items()}
        for index, parameter in enumerate(self.model.parameters()):
            tensors |= {f"optimizer.{index}.{name}": v for name, v in self.optimizer.state[parameter].items()}
        self.path.parent.mkdir(parents=True, exist_ok=True)
        temporary = self.path.with_suffix(".new")
        save_file(tensors, temporary, metadata={"step": str(step)})
        with temporary.open("rb") as file:
            os.fsync(file.fileno())
        temporary.replace(self.path)


def sample_batch(text: Tensor, count: int, seed: int) -> tuple[Tensor, Tensor]:
    """Return `count` random sequences and their targets, both of shape (count, CONTEXT_LENGTH)."""
    starts = torch.randint(len(text) - CONTEXT_LENGTH - 1, (count,), generator=torch.Generator().manual_seed(seed))
    sequences = torch.stack([text[start : start + CONTEXT_LENGTH + 1] for start in starts.tolist()]).long()
    return sequences[:, :-1], sequences[:, 1:]


def mean_loss(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the cross-entropy per character, in nats."""
    return functional.cross_entropy(model(inputs).flatten(0, 1), targets.flatten())


def generate(model: nn.Module, alphabet: str, prompt: str, length: int) -> str:
    """Sample `length` characters that continue `prompt`."""
    device = next(model.parameters()).device
    text = [alphabet.index(c) for c in prompt]
    with torch.no_grad():
        for _ in range(length):
            logits = model(torch.tensor([text[-CONTEXT_LENGTH:]], device=device))[0, -1]
            text.append(int(torch.multinomial(torch.softmax(logits / 0.7, dim=0), 1)))
    return "".join(alphabet[i] for i in text)


def main() -> None:
    """Train, then print the validation loss and a sample of generated text."""
    parser = argparse.ArgumentParser(description="Train a small transformer on Alice in Wonderland.")
    parser.add_argument("--steps", type=int, default=400)
    parser.add_argument("--batch", type=int, default=16, help="sequences per process and step")
    parser.add_argument("--lr", type=float, default=2e-3)
    parser.add_argument("--save-every", type=int, default=50)
    args = parser.parse_args()

    use_gpu = torch.cuda.is_available()
    dist.init_process_group("nccl" if use_gpu else "gloo")
    rank, world_size = dist.get_rank(), dist.get_world_size()
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if use_gpu else torch.device("cpu")
    torch.manual_seed(0)

    content = TEXT_FILE.read_text()
    alphabet = "".join(sorted(set(content)))
    text = torch.tensor([alphabet.index(c) for c in content], dtype=torch.uint8)
    training, validation = text[: len(text) * 9 // 10], text[len(text) * 9 // 10 :]

    model = Transformer(len(alphabet)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=args.lr)
    checkpointer = Checkpointer(os.environ.get("DISTTRAIN_JOB_DIR"), model, optimizer)
    start = checkpointer.load()
    ddp_model = DistributedDataParallel(model)
    if rank == 0:
        num_parameters = sum(parameter.numel() for parameter in model.parameters())
        print(f"{world_size} processes, {num_parameters:,} parameters, from step {start}", flush=True)

    start_time = time.monotonic()
    for step in range(start, args.steps):
        # Seed by step and rank, so that a step repeated after a restart gets the same batch and dropout masks.
        seed = step * world_size + rank
        torch.manual_seed(seed)
        inputs, targets = (tensor.to(device) for tensor in sample_batch(training, args.batch, seed))
        optimizer.zero_grad()
        loss = mean_loss(ddp_model, inputs, targets)
        loss.backward()
        optimizer.step()
        completed = step + 1
        if rank == 0 and (completed % 10 == 0 or completed == args.steps):
            elapsed = time.monotonic() - start_time
            print(f"step {completed}/{args.steps}  loss {loss.item():.3f}  {elapsed:.1f} s", flush=True)
        if rank == 0 and (completed % args.save_every == 0 or completed == args.steps):
            checkpointer.save(completed)

    model.eval()
    with torch.no_grad():
        inputs, targets = (tensor.to(device) for tensor in sample_batch(validation, 32, seed=rank))
        total = mean_loss(model, inputs, targets)
    dist.all_reduce(total)
    if rank == 0:
        print(f"validation loss {total.item() / world_size:.3f} after {args.steps} steps")
        print(generate(model, alphabet, "Alice ", 120))
    dist.barrier()  # Exiting right after a collective can abort the process (PyTorch issue 190489).
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
