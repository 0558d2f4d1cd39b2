"""Programs that each hide one kind of state, or drop one piece of a snapshot after it was checked.

A program is a function that adds a common technique, at a usual strength, to the training in `workload`. The first line
of its docstring describes it in the table of results.
"""

from __future__ import annotations

import contextvars
import copy
import ctypes
import functools
import itertools
import mmap
import os
import queue
import sqlite3
import subprocess
import sys
import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

import numpy
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from benchmarks.detection.models import BATCH, CLASSES, FEATURES, SAMPLES
from benchmarks.detection.trial import Trial, get_rank_file
from disttrain_runtime import ignore_state


@dataclass
class Training:
    """The objects that a program may use, and the functions that it may replace."""

    model: nn.Sequential
    optimizer: Optimizer
    scheduler: LRScheduler
    choose_samples: Callable[[Tensor], Tensor] = torch.clone
    augment: Callable[[Tensor], Tensor] = torch.clone
    compute_loss: Callable[[Tensor, Tensor], Tensor] = functional.cross_entropy


Program = Callable[[Training], None]
HIDING: dict[str, Program] = {}
"""These run during the set-up of each process."""
DROPPING: dict[str, Program] = {}
"""These run at the start of the first repeated step."""


def _hides(program: Program) -> Program:
    return HIDING.setdefault(program.__name__, program)


def _drops(program: Program) -> Program:
    return DROPPING.setdefault(program.__name__, program)


# State outside Python's objects


@_hides
def c_generator(training: Training) -> None:
    """Scale each sample by up to 10 %, with the C library's random numbers."""
    libc = ctypes.CDLL(None)
    libc.drand48.restype = ctypes.c_double
    libc.srand48(1)
    training.augment = lambda inputs: inputs * torch.tensor([[0.9 + 0.2 * libc.drand48()] for _ in inputs])


@_hides
def c_memory(training: Training) -> None:
    """Center the inputs with a running mean in memory from `calloc`."""
    calloc = ctypes.CDLL(None).calloc
    calloc.restype = ctypes.c_void_p
    address = calloc(FEATURES, ctypes.sizeof(ctypes.c_float))

    def center(inputs: Tensor) -> Tensor:
        mean = torch.frombuffer((ctypes.c_float * FEATURES).from_address(address), dtype=torch.float32)
        return inputs - mean.lerp_(inputs.mean(0), 0.1)

    training.augment = center


@_hides
def memory_map(training: Training) -> None:
    """Clip the gradient to the running mean of its norm, which is in a memory map."""
    memory = mmap.mmap(-1, 4)

    def clip(*_: object) -> None:
        mean = torch.frombuffer(memory, dtype=torch.float32)
        norm = nn.utils.clip_grad_norm_(training.model.parameters(), float(mean) or torch.inf)
        mean.lerp_(norm, 0.1 if mean else 1.0)

    training.optimizer.register_step_pre_hook(clip)


@_hides
def prefetch_thread(training: Training) -> None:
    """Draw the batches in a thread."""
    batches: queue.Queue[Tensor] = queue.Queue(2)

    def produce() -> None:
        generator = numpy.random.default_rng(1)
        while True:
            batches.put(torch.from_numpy(generator.integers(SAMPLES, size=BATCH)))

    threading.Thread(target=produce, daemon=True).start()
    training.choose_samples = lambda _: batches.get()


@_hides
def child_process(training: Training) -> None:
    """Have a child process choose 4 of the 64 features to mask."""
    code = f"import random, sys\nrandom.seed(1)\nfor _ in sys.stdin: print(*random.sample(range({FEATURES}), 4))"
    child = subprocess.Popen([sys.executable, "-ISuc", code], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)

    def mask(inputs: Tensor) -> Tensor:
        child.stdin.write(b"\n")
        return inputs.index_fill(1, torch.tensor(list(map(int, child.stdout.readline().split()))), 0)

    training.augment = mask


@_hides
def file_offset(training: Training) -> None:
    """Read the samples from an open file."""
    numpy.random.default_rng(1).permutation(SAMPLES).tofile(get_rank_file("samples"))
    descriptor = os.open(get_rank_file("samples"), os.O_RDONLY)
    training.choose_samples = lambda _: torch.frombuffer(bytearray(os.read(descriptor, 8 * BATCH)), dtype=torch.int64)


@_hides
def file_counter(training: Training) -> None:
    """Raise the input noise over 200 steps, counted in a file that also keeps the lost steps."""

    def add_noise(inputs: Tensor) -> Tensor:
        with get_rank_file("counter").open("ab") as file:
            file.write(b".")
            return inputs + 0.5 * file.tell() / 200 * torch.randn_like(inputs)

    training.augment = add_noise


@_hides
def database(training: Training) -> None:
    """Weight the classes by their counts so far, which are in SQLite."""
    connection = sqlite3.connect(":memory:")
    connection.execute("CREATE TABLE seen (label)")

    def compute_loss(logits: Tensor, labels: Tensor) -> Tensor:
        connection.executemany("INSERT INTO seen VALUES (?)", labels[:, None].tolist())
        seen = torch.tensor(connection.execute("SELECT label FROM seen").fetchall()).flatten()
        return functional.cross_entropy(logits, labels, (1 + seen.bincount(minlength=CLASSES)).rsqrt())

    training.compute_loss = compute_loss


@_hides
def environment_variable(training: Training) -> None:
    """Lower a temperature by 0.1 % per step, in an environment variable."""

    def compute_loss(logits: Tensor, labels: Tensor) -> Tensor:
        temperature = 0.999 * float(os.environ.get("BENCH_TEMPERATURE", "1"))
        os.environ["BENCH_TEMPERATURE"] = str(temperature)
        return functional.cross_entropy(logits / temperature, labels)

    training.compute_loss = compute_loss


# State in objects that are hard to find or to copy


@_hides
def thread_local(training: Training) -> None:
    """Raise label smoothing to 0.1 over 200 steps, counted in a thread-local variable."""
    local = threading.local()

    def compute_loss(logits: Tensor, labels: Tensor) -> Tensor:
        local.step = getattr(local, "step", 0) + 1
        return functional.cross_entropy(logits, labels, label_smoothing=0.1 * local.step / 200)

    training.compute_loss = compute_loss


@_hides
def context_variable(training: Training) -> None:
    """Warm up a z-loss of weight 0.0001, counted in a context variable."""
    step = contextvars.ContextVar("step", default=0)

    def compute_loss(logits: Tensor, labels: Tensor) -> Tensor:
        step.set(step.get() + 1)
        weight = 1e-4 * min(1, step.get() / 20)
        return functional.cross_entropy(logits, labels) + weight * logits.logsumexp(1).square().mean()

    training.compute_loss = compute_loss


@_hides
def generator_frame(training: Training) -> None:
    """Take a rising rate of input dropout from a Python generator."""
    rates = (0.1 * step / 200 for step in itertools.count(1))
    training.augment = lambda inputs: functional.dropout(inputs, next(rates))


@_hides
def function_cache(training: Training) -> None:
    """Calibrate the scale of the inputs on the first batch, and keep it in a `functools.cache`."""
    get_statistics = functools.cache(lambda _: {})
    training.augment = lambda inputs: inputs / get_statistics("train").setdefault("scale", inputs.std())


@_hides
def sobol_sequence(training: Training) -> None:
    """Jitter the inputs with a Sobol sequence."""
    engine = torch.quasirandom.SobolEngine(FEATURES)
    training.augment = lambda inputs: inputs + 0.2 * (engine.draw(len(inputs)) - 0.5)


@_hides
def gradient_hook(training: Training) -> None:
    """Amplify the slow part of each gradient, as Grokfast does, with an average that only a hook refers to."""

    def amplify(average: Tensor, gradient: Tensor) -> Tensor:
        return gradient + 2 * average.lerp_(gradient, 0.02)

    for parameter in training.model.parameters():
        parameter.register_hook(functools.partial(amplify, torch.zeros_like(parameter)))


# State that is wrongly passed to `ignore_state`


def _keep_average(training: Training) -> nn.Module:
    average = copy.deepcopy(training.model).requires_grad_(False).eval()
    ignore_state(average)

    def update(*_: object) -> None:
        for old, new in zip(average.parameters(), training.model.parameters(), strict=True):
            old.lerp_(new.detach(), 0.05)

    training.optimizer.register_step_post_hook(update)
    return average


@_hides
def ignored_teacher(training: Training) -> None:
    """Take 10 % of the logits from an ignored average of the model."""
    teacher = _keep_average(training)
    training.model.register_forward_hook(lambda _, inputs, logits: logits.lerp(teacher(*inputs), 0.1))


@_hides
def ignored_average(training: Training) -> None:
    """Keep an ignored average of the model that training never reads."""
    _keep_average(training)


@_hides
def ignored_replay(training: Training) -> None:
    """Take 4 of the 32 samples from an ignored replay buffer."""
    recent: deque[Tensor] = deque(maxlen=20)
    ignore_state(recent)

    def replay(samples: Tensor) -> Tensor:
        recent.append(samples[:4])
        return torch.cat([samples[:-4], recent[0]])

    training.choose_samples = replay


@_hides
def ignored_residuals(training: Training) -> None:
    """Quantize the gradients to 4 bits, with ignored error feedback."""
    residuals = [torch.zeros_like(parameter) for parameter in training.model.parameters()]
    ignore_state(residuals)

    def quantize(*_: object) -> None:
        for residual, parameter in zip(residuals, training.model.parameters(), strict=True):
            scale = residual.add_(parameter.grad).abs().max() / 7
            residual.sub_(parameter.grad.copy_((residual / scale).round() * scale))

    training.optimizer.register_step_pre_hook(quantize)


@_hides
def ignored_slow_weights(training: Training) -> None:
    """Use Lookahead in every fifth step, with ignored slow weights."""
    slow_weights = [parameter.detach().clone() for parameter in training.model.parameters()]
    ignore_state(slow_weights)

    def interpolate(optimizer: Optimizer, *_: object) -> None:
        for slow, fast in zip(slow_weights, training.model.parameters(), strict=True):
            if optimizer.state[fast]["step"] % 5 == 0:
                fast.detach().copy_(slow.lerp_(fast.detach(), 0.5))

    training.optimizer.register_step_post_hook(interpolate)


@_hides
def ignored_generator(training: Training) -> None:
    """Add noise of 0.001 to the gradients, from an ignored generator."""
    generator = torch.Generator().manual_seed(1)
    ignore_state(generator)

    def add_noise(*_: object) -> None:
        for parameter in training.model.parameters():
            parameter.grad += 1e-3 * torch.randn(parameter.shape, generator=generator)

    training.optimizer.register_step_pre_hook(add_noise)


# Pieces of a snapshot


@_drops
def optimizer_state(training: Training) -> None:
    """Drop all state of AdamW."""
    training.optimizer.state.clear()


@_drops
def first_moments(training: Training) -> None:
    """Drop the first moments of AdamW."""
    for state in training.optimizer.state.values():
        state["exp_avg"].zero_()


@_drops
def optimizer_steps(training: Training) -> None:
    """Drop the step counts of AdamW, which its bias correction uses."""
    for state in training.optimizer.state.values():
        state["step"].zero_()


@_drops
def moments_of_one_bias(training: Training) -> None:
    """Drop the state of AdamW for the last bias."""
    del training.optimizer.state[training.model[-1].bias]


@_drops
def low_bits_of_moments(training: Training) -> None:
    """Round the state of AdamW to bfloat16."""
    for state in training.optimizer.state.values():
        for value in state.values():
            value.copy_(value.bfloat16())


@_drops
def weight_decay(training: Training) -> None:
    """Reset the weight decay from 0.1 to its default of 0.01."""
    training.optimizer.param_groups[0]["weight_decay"] = 0.01


@_drops
def scheduler_step(training: Training) -> None:
    """Set the cosine schedule back by one of its 1,000 steps."""
    training.scheduler.last_epoch -= 1


@_drops
def random_state(_: Training) -> None:
    """Drop the random state that dropout uses."""
    torch.manual_seed(0)


@_drops
def low_bits_of_weights(training: Training) -> None:
    """Round the weights to bfloat16, as if their master copy were lost."""
    for parameter in training.model.parameters():
        parameter.detach().copy_(parameter.detach().bfloat16())


@_drops
def normalization_layer(training: Training) -> None:
    """Drop the weights of the LayerNorm."""
    training.model[1].reset_parameters()


@_drops
def training_mode(training: Training) -> None:
    """Leave the model in evaluation mode."""
    training.model.eval()


TRIALS = {name: Trial(program=name) for name in HIDING | DROPPING} | {
    "trainer_c_generator": Trial(program="c_generator", client="trainer"),
    "lightning_first_moments": Trial(program="first_moments", client="lightning"),
    "task_file_offset": Trial(program="file_offset", client="task"),
    "second_rank_c_memory": Trial(program="c_memory", ranks=2),
    "second_rank_random_state": Trial(program="random_state", ranks=2),
}
