"""Generates scripts that wait for their data for a known share of their steps. Their steps and their waits sleep."""

from __future__ import annotations

import random
from dataclasses import dataclass
from enum import StrEnum

SLOW_LINE = "time.sleep(get_delay(self.kind, index))"
HEALTHY_SECONDS = 70.0
"""The training time of a script that must get no warning. It exceeds the window of the rule."""
WAITED_SECONDS = 27.0
"""The time for which a script that must get the warning waits in all."""
STALL_SECONDS = 30.0

_SOURCE = """\
import multiprocessing, os, time
import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, Dataset

multiprocessing.set_start_method("fork")
RANK = int(os.environ["RANK"])


def get_delay(kind, index):
    return {delay}


class Samples(Dataset):
    def __init__(self, kind, size):
        self.kind, self.size = kind, size

    def __len__(self):
        return self.size

    def __getitem__(self, index):
        {slow_line}
        return torch.full((4,), index / self.size)


torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
if {ranks} > 1:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
loader = DataLoader(Samples("train", {batches}), num_workers={loader_workers})
for index, batch in enumerate(loader):
    model(batch).square().mean().backward()
    time.sleep({compute})
    if (index + 1) % {accumulation} == 0:
        optimizer.step()
        optimizer.zero_grad()
    if {evaluates} and index % 20 == 19:
        with torch.no_grad():
            for held_out in DataLoader(Samples("test", 10)):
                model(held_out)
if dist.is_initialized():
    dist.destroy_process_group()
"""


class Pattern(StrEnum):
    """Where the time for data goes."""

    STEADY = "steady"
    BURSTS = "bursts"
    """Every fourth batch has the whole wait, as when a new shard is opened."""
    WORKERS = "workers"
    """Two loader workers prepare the batches, so the rank waits only for what they cannot hide."""
    ACCUMULATION = "accumulation"
    STALL = "stall"
    """One batch takes `STALL_SECONDS` besides the share."""
    EVALUATION = "evaluation"
    """Besides the share, evaluations spend as long on their data as the steps take."""
    ONE_RANK = "one-rank"
    """Besides the share, one of two ranks takes twice as long as a step for each batch."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Script:
    """One generated script. `share` is that of its median rank's ordinary steps."""

    name: str
    pattern: Pattern
    share: float
    batch_seconds: float
    ranks: int
    resumes_loops: bool

    @property
    def is_input_bound(self) -> bool:
        """Whether it must get the warning."""
        return self.share > 1 / 3

    def build_source(self) -> str:
        """Return the text of the script."""
        return _SOURCE.format(
            delay=self._build_delay(),
            slow_line=SLOW_LINE,
            ranks=self.ranks,
            batches=self._count_batches(),
            loader_workers=2 * (self.pattern is Pattern.WORKERS),
            compute=round(self.batch_seconds * (1 - self.share), 4),
            accumulation=1 + 3 * (self.pattern is Pattern.ACCUMULATION),
            evaluates=self.pattern is Pattern.EVALUATION,
        )

    def _count_batches(self) -> int:
        seconds = HEALTHY_SECONDS
        if self.is_input_bound:
            seconds = WAITED_SECONDS / self.share
        elif self.pattern in (Pattern.STALL, Pattern.EVALUATION, Pattern.ONE_RANK):
            seconds /= 2 + (self.pattern is Pattern.ONE_RANK)  # The rest of the time goes to their other waits.
        return 4 * round(seconds / self.batch_seconds / 4)

    def _build_delay(self) -> str:
        wait = round(self.batch_seconds * self.share, 4)
        double = 2 * self.batch_seconds
        return {
            Pattern.BURSTS: f"{4 * wait} * (index % 4 == 3)",
            Pattern.WORKERS: f"{double}",
            Pattern.STALL: f"{wait} + {STALL_SECONDS} * (index == 20)",
            Pattern.EVALUATION: f"{wait} if kind == 'train' else {double}",
            Pattern.ONE_RANK: f"{wait} + {double} * RANK",
        }.get(self.pattern, f"{wait}")


def generate_scripts(seed: int = 0) -> list[Script]:
    """Return ten scripts with a share of 42 to 97 %, and ten with one of up to 27 %."""
    generator = random.Random(seed)
    regular = [Pattern.STEADY, Pattern.BURSTS, Pattern.WORKERS, Pattern.ACCUMULATION]
    slow = [(pattern, generator.uniform(0.42, 0.97)) for pattern in 2 * regular]
    slow += [(Pattern.STEADY, 0.42), (Pattern.BURSTS, 0.42)]
    misleading = [Pattern.STALL, Pattern.EVALUATION, Pattern.ONE_RANK]
    healthy = [(pattern, generator.uniform(0, 0.2)) for pattern in (*regular[1:], *2 * misleading)]
    healthy += [(Pattern.STEADY, 0.27)]
    return [
        Script(
            name=f"{number:02d}-{pattern}",
            pattern=pattern,
            share=round(share, 2),
            batch_seconds=generator.choice((0.2, 0.4)),
            ranks=max(generator.choice((1, 2)), 2 * (pattern is Pattern.ONE_RANK)),
            resumes_loops=generator.random() < 0.5,
        )
        for number, (pattern, share) in enumerate([*slow, *healthy])
    ]
