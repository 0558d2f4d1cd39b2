"""Changes the state while a snapshot is copied in the background, and compares the result with a blocking snapshot.

One rank has the real review, records, files and guards, on any device. The thread of the copy stops before its first
batch and after each one, so a writer can act before, between and after the batches, and undo its change later.
"""

from __future__ import annotations

import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.optim.sgd import sgd

from disttrain_contract.env import RunConfig
from disttrain_runtime.checkpoint.memory_file import FILES_PER_RANK
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.rank.heartbeat import Heartbeat
from disttrain_runtime.recovery.checks.review import Reviewer
from disttrain_runtime.recovery.client import Capture
from disttrain_runtime.recovery.snapshots import deferred, schedule, snapshots, state_file, taker
from disttrain_runtime.recovery.snapshots.background import BackgroundCopy
from disttrain_runtime.recovery.snapshots.pod import PodMemory
from disttrain_runtime.recovery.snapshots.saved import CHECKSUMS_KEY
from disttrain_runtime.recovery.state.rank_state import export_weights
from disttrain_runtime.recovery.sync import points as sync
from disttrain_runtime.recovery.sync.actions import SyncActions
from disttrain_runtime.recovery.tracking.records import CheckedState
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.serialization.digests import digest_state
from disttrain_runtime.system.syscalls import memfd_create
from support.scenarios.snapshot_faults import Unused

ROWS, WIDTH = 300, 150
LAST = 1000
"""The point at which the copy has read everything."""
MOMENTS = [(0, 0), (0, 3), (0, LAST), (3, 3), (3, LAST), (LAST, LAST)]
"""After how many batches a writer makes its change, and after how many it undoes it."""


class Model(nn.Module):
    """Each weight of two dimensions is large enough to be deferred, and is one batch of the copy."""

    def __init__(self) -> None:
        super().__init__()
        self.embedding = nn.Embedding(ROWS, WIDTH)
        self.hidden = nn.Linear(WIDTH, WIDTH)
        self.norm = nn.BatchNorm1d(WIDTH)
        self.head = nn.Linear(WIDTH, WIDTH)
        self.head.weight.data = self.head.weight.data.t()  # A tensor that is not contiguous.
        self.register_buffer("queue", torch.randn(ROWS, WIDTH))
        self.register_buffer("scale", torch.ones(()))

    def forward(self) -> Tensor:
        indices = torch.arange(8, device=self.queue.device)
        return self.head(self.norm(self.hidden(self.embedding(indices)))).square().mean()


class Gate:
    """Holds the thread of the copy, until training waits for it. `state` is the `DeferredState` of the last copy."""

    state: deferred.DeferredState

    def __init__(self) -> None:
        self._condition = threading.Condition()
        self._allowed = self._reached = -1
        self._has_ended = False

    def reset(self) -> None:
        self._allowed = self._reached = -1
        self._has_ended = False

    def pass_point(self) -> None:
        with self._condition:
            self._reached += 1
            self._condition.notify_all()
            self._condition.wait_for(lambda: self._allowed > self._reached)

    def end(self) -> None:
        with self._condition:
            self._has_ended = True
            self._condition.notify_all()

    def open(self) -> None:
        self.advance(sys.maxsize, waits=False)

    def advance(self, point: int, *, waits: bool = True) -> None:
        with self._condition:
            self._allowed = max(self._allowed, point)
            self._condition.notify_all()
            assert not waits or self._condition.wait_for(lambda: self._has_ended or self._reached >= point, 60)


class Rank:
    """Trains the model with a snapshot after each step."""

    def __init__(self, device: torch.device, paths: list[str], gate: Gate) -> None:
        torch.manual_seed(0)
        self.gate = gate
        self.model = model = Model().to(device)
        self.optimizer = optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)
        self.findings: list[Any] = []
        group = SoloGroup(0, 1, device)
        run = RunConfig(entrypoint="task:build", snapshot_every_steps=1)
        config = Unused(run=run, identity=Unused(incarnation=1, damaged_step=0), report_fd=0)
        checks = RecoveryChecks(None, require_exact=False)
        runtime = Unused(
            config=config, checks=checks, heartbeat=Heartbeat(), clock=time.monotonic, stop_requested=False
        )
        self.state = state = CheckedState(device, "uid", checks)
        state.track(StateRoots(models={"model": model}, get_optimizers=lambda: [optimizer]), 1)
        call = Unused(num_shards=1, obstacle="", device=device, is_sharded=False)
        checkpoints = Unused(call_name="", call_number=0, settings={})
        self.status = status = Unused(problems={}, progress=Unused(paused=ExitStack), verified_step=0)
        self.snapshots = snapshots.Snapshots(runtime, group, call, checkpoints, state, PodMemory(paths, 0))
        handler = Unused(handle=lambda finding, **_: self.findings.append(finding))
        reviewer = Reviewer(
            runtime, group, call, state, Unused(non_finite_step=0), status, handler, Unused(has_news=False)
        )
        actions = SyncActions(
            runtime, group, checkpoints, self.snapshots, Unused(is_reading=False), reviewer, status, Unused()
        )
        self.points, self.point, self.taker = sync.SyncPoints(actions), actions.point, actions._taker
        client = Unused(
            capture=lambda: Capture(position={}, state=export_weights(model)),
            list_weights=lambda: list(model.parameters()),
            list_wrappers=tuple,
            list_drifting_weights=tuple,
            list_untracked_optimizer_state=dict,
        )
        self.points.begin(client, 0)

    def train(self) -> None:
        self.model().backward()
        self.optimizer.step()

    def sync(self, *, is_blocking: bool = False) -> None:
        """End a step. A copy in the background stops before its first batch."""
        self.snapshots.finish_copy()
        self.gate.reset()
        self.point.step += 1
        self.points.run(script_saves=False, is_last=False, needs_snapshot=is_blocking)

    def read_snapshot(self) -> dict[str, str]:
        """Return a digest of each tensor and each checksum in the newest labelled snapshot."""
        saved = self.snapshots.open_latest()
        checked = saved.read_checked()
        tensors = {
            "state": saved.read_state(),
            "optimizers": checked["optimizers"],
            "export": checked["record"]["export"],
        }
        return digest_state(tensors) | {
            "pieces": checked["optimizers"]["pieces"],
            "checksums": repr(saved.read(CHECKSUMS_KEY)),
        }


@contextmanager
def open_rank(device: torch.device, *, fetch_bytes: int = 64 * 1024) -> Iterator[Rank]:
    """Return a rank that has made one step. Its small model counts as a large one."""
    gate, files = Gate(), [memfd_create("test") for _ in range(FILES_PER_RANK)]
    fetch, note_chunk = deferred.DeferredState.fetch, BackgroundCopy.note_chunk
    release, wait = BackgroundCopy.release, BackgroundCopy._wait
    replacements = [
        (taker, "MIN_BACKGROUND_BYTES", 0),
        (state_file, "_FETCH_BYTES", fetch_bytes),
        (sync, "FIRST_REVIEWS", (1,)),
        (
            deferred.DeferredState,
            "fetch",
            lambda state: (setattr(gate, "state", state), gate.pass_point(), fetch(state)),
        ),
        (BackgroundCopy, "note_chunk", lambda copy: (gate.pass_point(), note_chunk(copy))),
        (BackgroundCopy, "release", lambda copy: (release(copy), gate.end())),
        (BackgroundCopy, "_wait", lambda *args, **options: (gate.open(), wait(*args, **options))),
    ]
    with ExitStack() as stack:
        stack.callback(lambda: list(map(os.close, files)))
        for owner, name, value in replacements:
            stack.enter_context(patch.object(owner, name, value))
        stack.enter_context(patch.object(Heartbeat, "read_anonymous_peak", lambda _: 1, create=True))
        rank = Rank(device, [f"/proc/self/fd/{fd}" for fd in files], gate)
        stack.callback(rank.snapshots.abandon_copy)
        rank.train()
        rank.sync()
        yield rank


# Each writer yields between its change and the reversal of that change, if there is one.


def update_normally(rank: Rank) -> Iterator[None]:
    rank.train()
    yield


def update_small_buffers(rank: Rank) -> Iterator[None]:
    """BatchNorm's statistics, and a scale as in FP8 training."""
    rank.model()
    rank.model.scale.mul_(2)
    yield


def broadcast_buffers(rank: Rank) -> Iterator[None]:
    rank.model.queue.copy_(rank.model.queue.clone())
    yield


def enqueue(rank: Rank) -> Iterator[None]:
    rank.model.queue[100:104] = 1
    yield


def step_in_gradient_hook(rank: Rank) -> Iterator[None]:
    weight = rank.model.hidden.weight
    optimizer = torch.optim.SGD([weight], 0.1)
    handle = weight.register_post_accumulate_grad_hook(lambda _: optimizer.step())
    rank.model().backward()
    handle.remove()
    yield


def step_two_optimizers(rank: Rank) -> Iterator[None]:
    """A GAN updates its discriminator before the passes of its generator."""
    torch.optim.SGD(rank.model.head.parameters(), 0.1).step()
    yield
    rank.train()


def step_with_closure(rank: Rank) -> Iterator[None]:
    def evaluate() -> Tensor:
        rank.model.hidden.weight.data.mul_(1.01)
        return rank.model()

    rank.optimizer.step(evaluate)
    yield


def perturb_and_restore(rank: Rank) -> Iterator[None]:
    """SAM, or an evaluation with averaged weights. The weights end with their old bits."""
    originals = {weight: weight.data.clone() for weight in rank.model.parameters()}
    for weight in originals:
        weight.data.add_(0.05)
    yield
    for weight, original in originals.items():
        weight.data.copy_(original)


def swap_memory(rank: Rank) -> Iterator[None]:
    weight = rank.model.hidden.weight
    original, weight.data = weight.data, torch.zeros_like(weight)
    yield
    weight.data = original


def interpolate(rank: Rank) -> Iterator[None]:
    """A schedule-free optimizer switches to its evaluation weights, and back with rounding errors."""
    weight = rank.model.embedding.weight
    other = rank.optimizer.state[weight]["momentum_buffer"]
    weight.data.lerp_(other, 1 - 1 / 0.9)
    yield
    weight.data.lerp_(other, 1 - 0.9)


def clamp_one_value(rank: Rank) -> Iterator[None]:
    weight = rank.model.embedding.weight.data
    weight.clamp_(max=weight.flatten().topk(2).values[1].item())
    yield


def renormalize_row(rank: Rank) -> Iterator[None]:
    weight = rank.model.embedding.weight
    nn.functional.embedding(torch.tensor([ROWS // 2], device=weight.device), weight, max_norm=1.0)
    yield


def step_without_hooks(rank: Rank) -> Iterator[None]:
    """DDP's overlapped optimizers call torch's functional form."""
    weight = rank.model.hidden.weight
    momentum = rank.optimizer.state[weight]["momentum_buffer"]
    options = {"weight_decay": 0, "momentum": 0.9, "lr": 0.1, "dampening": 0, "nesterov": False, "maximize": False}
    sgd([weight.data], [weight.grad], [momentum], **options)
    yield


def free_storage(rank: Rank) -> Iterator[None]:
    """Offloading frees the memory of a weight, and fills new memory later."""
    weight = rank.model.embedding.weight.data
    values, storage = weight.clone(), weight.untyped_storage()
    storage.resize_(0)
    yield
    storage.resize_(values.nbytes)
    weight.copy_(values)


def share_and_write(rank: Rank) -> Iterator[None]:
    """Sending a weight to another process moves it to new memory."""
    weight = rank.model.embedding.weight
    weight.data.share_memory_()[ROWS // 2] += 1
    yield


def build_flip(index: int) -> Callable[[Rank], Iterator[None]]:
    """Return a writer that changes one value and undoes that, past all version counters."""

    def flip(rank: Rank) -> Iterator[None]:
        flat = rank.model.embedding.weight.data.view(-1)
        values = flat.numpy() if flat.is_cpu else flat
        values[index] *= -1
        yield
        values[index] *= -1

    return flip


WAITING_WRITERS = (update_normally, step_in_gradient_hook, step_two_optimizers, step_with_closure, free_storage)
"""These wait for the copy, which is therefore kept."""
HARMLESS_WRITERS = (update_small_buffers, swap_memory)
_OTHERS = (
    broadcast_buffers,
    enqueue,
    perturb_and_restore,
    interpolate,
    clamp_one_value,
    renormalize_row,
    step_without_hooks,
    share_and_write,
)
WRITERS = {writer.__name__: writer for writer in (*WAITING_WRITERS, *HARMLESS_WRITERS, *_OTHERS)} | {
    "flip_first_value": build_flip(0),
    "flip_inner_value": build_flip(ROWS * WIDTH // 2),
    "flip_last_value": build_flip(-1),
}


@dataclass(slots=True)
class Counts:
    """The copies in the background that became a right snapshot, a wrong one, and none."""

    kept: int = 0
    torn: int = 0
    discarded: int = 0


def count_outcomes(writer: Callable[[Rank], Iterator[None]], device: torch.device) -> Counts:
    """Run a writer at each of the `MOMENTS`, each time against a blocking snapshot of the same state."""
    counts = Counts()
    with open_rank(device) as rank:
        for points in MOMENTS:
            rank.train()
            rank.sync(is_blocking=True)
            expected, step = rank.read_snapshot(), rank.point.step
            rank.taker._selector.clear_exclusions()
            rank.snapshots.schedule.mode = schedule.CopyMode()
            rank.snapshots.schedule.costs = schedule.CostMeter()  # The gate makes each copy seem slow.
            rank.sync()
            assert rank.snapshots.copy is not None, "the snapshot has blocked"
            changes = writer(rank)
            for point in points:
                rank.gate.advance(point)
                next(changes, None)
            rank.snapshots.finish_copy()
            is_kept = rank.snapshots.latest.step > step
            assert is_kept != rank.snapshots.needs_retry
            if rank.read_snapshot() != expected:
                counts.torn += 1
            elif is_kept:
                counts.kept += 1
            else:
                counts.discarded += 1
    return counts
