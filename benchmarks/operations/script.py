"""A loop that leaves a log, a history and a model of a given size: `script.py MEGABYTES LINES WEIGHTS_FILE`."""

import sys

import torch
from torch.utils.data import DataLoader

STEPS = 10


def main() -> None:
    """Train, and save the weights."""
    megabytes, lines = int(sys.argv[1]), int(sys.argv[2])
    model = torch.nn.Sequential(*(torch.nn.Linear(500, 500) for _ in range(megabytes)))
    optimizer = torch.optim.SGD(model.parameters(), 1e-3)
    for step, batch in enumerate(DataLoader(torch.randn(STEPS, 500))):
        loss = model(batch).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        print("".join(f"step {step}, line {line}: loss {loss:.4f}\n" for line in range(lines // STEPS)), end="")
    print("the last line")
    torch.save(model.state_dict(), sys.argv[3])


if __name__ == "__main__":
    main()
