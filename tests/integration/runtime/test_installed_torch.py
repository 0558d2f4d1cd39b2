"""Compares the messages and the options that we know with those of the installed torch, NCCL and CUDA.

This needs no GPU, and also runs on the oldest and the newest torch. The oldest one has the oldest Python, so this also
tries the tracked state whose reading depends on the interpreter.
"""

from __future__ import annotations

import ctypes
import importlib
import re
import signal
import struct
import subprocess
import sys
from configparser import ConfigParser
from functools import cache
from pathlib import Path

import pytest

pytest.importorskip("torch")

import numpy as np
import torch
from torch import distributions

from disttrain_contract.launchers import parse_launcher
from disttrain_runtime import errors
from disttrain_runtime.agent.diagnosis import aborts, torchrun, tracebacks
from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit
from disttrain_runtime.agent.ranks.rank_process import STDERR_TAIL_BYTES
from disttrain_runtime.recovery.tracking import library_generators
from disttrain_runtime.system import gpu_errors
from tests.support.harness.tracked_state import Process

pytestmark = pytest.mark.torch
needs_cuda_build = pytest.mark.skipif(not torch.version.cuda, reason="this torch was built without CUDA")

TORCH = Path(torch.__file__).parent
VERSION = tuple(map(int, torch.__version__.split(".")[:2]))
PATTERNS = [
    *(kind.pattern for kind in gpu_errors._KINDS),
    gpu_errors._MISSING_DEVICE.pattern,
    aborts._ABORT.pattern,
    aborts._FAILED_QUERY.pattern,
    torchrun.PEER_FAILURE.pattern,
    torchrun._ROOT_CAUSE.pattern,
    tracebacks._NCCL_DETAILS.pattern,
    tracebacks._CHECKPOINT_ERROR,
    *errors.PEER_FAILURE_TEXTS,
    *errors.PEER_FAILURE_TYPES,
]
SYNTAX = re.compile(r"\\.|\(\?P<\w+>|\(\?<?\w*[:=!]|\[[^]]*\]|\{[\d,]+\}|.\?|[|()*+^$.]")
MIN_PHRASE_LENGTH = 10
UNCHECKED = {
    # NVIDIA's driver, nvidia-smi and cuDNN.
    "CUDA_ERROR_", "CUDA_ERROR_NO_DEVICE", "_UNCORRECTABLE", "GPU is lost", "GPU requires reset",
    "fallen off the bus", "Unable to determine the device handle for GPU", "DEVICE_ALLOCATION",
    # The C and C++ libraries, Python and our own runtime.
    "Broken pipe", "No route to host", "terminate called", "Fatal Python error", "can use none of them",
    # These are joined from several parts at run time.
    "Error while creating shared memory segment", "failed to extend /dev/shm/nccl", "due to timeout",
}  # fmt: skip
ADDED = {
    (2, 15): {
        "Aborting process on rank", "CUDA error during", "event query", "nccl hit async error", "NCCL Async Error",
        "NCCL Last Error", "NCCL operation failed", "NCCL operation timed out", "Work timed out during finalize",
        "Multiple Ranks are using the same GPU",
    },
    (2, 16): {"requires at least one CUDA device"},
}  # fmt: skip
"""The phrases that are expected only from a version of torch on. Some versions before it may have them too."""
REMOVED = {
    (2, 9): {"Duplicate GPU detected"},
    (2, 16): {
        "NCCL watchdog",
        "after attempting to dump debug info",
        "collective timeout or exception",
        "no GPUs found",
    },
}
"""The phrases that are no longer expected from a version of torch on, which includes the NCCL that it installs."""


def find_library(pattern: str) -> Path:
    """Return a library from the packages of NVIDIA that torch has installed."""
    (library,) = TORCH.parent.glob(f"nvidia/*/lib/{pattern}")
    return library


@cache
def read_constants(library: Path) -> bytes:
    """Return the section .rodata of a 64-bit ELF file, which is a small part of it."""
    with library.open("rb") as file:
        table, size, count, names_index = struct.unpack("<40xQ10xHHH", file.read(64))

        def read(offset: int, length: int) -> bytes:
            file.seek(offset)
            return file.read(length)

        sections = [struct.unpack("<I20xQQ", read(table + index * size, 40)) for index in range(count)]
        names = read(*sections[names_index][1:])
        return next(read(*place) for name, *place in sections if names.startswith(b".rodata\0", name))


@needs_cuda_build
def test_known_phrases_occur() -> None:
    libraries = [TORCH / f"lib/lib{name}.so" for name in ("c10_cuda", "torch_cpu", "torch_cuda", "torch_python")]
    libraries += map(find_library, ("libnccl.so.*", "libcudart.so.*"))
    sources = (
        "cuda/__init__.py",
        "distributed/checkpoint/api.py",
        "distributed/distributed_c10d.py",
        "distributed/elastic/multiprocessing/errors/__init__.py",
    )
    texts = [*map(read_constants, libraries), *((TORCH / name).read_bytes() for name in sources)]
    phrases = {part.strip(" :,") for pattern in PATTERNS for part in SYNTAX.split(pattern)}
    phrases = {phrase for phrase in phrases if len(phrase) >= MIN_PHRASE_LENGTH}
    assert phrases >= UNCHECKED.union(*ADDED.values(), *REMOVED.values())
    expected = phrases.difference(
        UNCHECKED,
        *(added for version, added in ADDED.items() if version > VERSION),
        *(removed for version, removed in REMOVED.items() if version <= VERSION),
    )
    assert sorted(phrase for phrase in expected if not any(phrase.encode() in text for text in texts)) == []


def classify(stderr: str, status: int = -signal.SIGABRT) -> str:
    failure = classify_exit(RankExit(rank=0, local_rank=0, status=status, stderr=stderr[-STDERR_TAIL_BYTES:]))
    assert failure is not None
    return failure.failure_class


def describe_code(function: ctypes._NamedFuncPointer, code: int) -> str:
    function.restype = ctypes.c_char_p
    return str(function(code).decode())


@needs_cuda_build
@pytest.mark.skipif(VERSION < (2, 15), reason="the older backend throws an exception instead")
def test_all_reasons_for_an_abort_are_known() -> None:
    found = re.findall(rb"\0((?:timeout|error) - [ -~]*)(?=\0)", read_constants(TORCH / "lib/libtorch_cuda.so"))
    assert {reason.decode(): classify(f"Aborting process on rank 0 due to {reason.decode()}") for reason in found} == {
        "timeout - timeout watchdog detected operation timeout": "Network",
        "timeout - collective operation timed out": "Network",
        "error - timeout watchdog detected operation error": "DeviceError",
        "error - nccl hit async error: ": "DeviceError",
        "error - ": "DeviceError",
    }


@needs_cuda_build
def test_nccl_results_are_classified() -> None:
    describe = ctypes.CDLL(str(find_library("libnccl.so.*"))).ncclGetErrorString
    classes = {1: "DeviceError", 2: "DeviceError", 3: "DeviceError", 4: "CodeError", 5: "CodeError", 6: "Network"}
    classes |= {8: "Network"}  # The result 7 means that an operation is in progress.
    for code in set(range(1, 20)) - {7}:
        if (text := describe_code(describe, code)) != describe_code(describe, 1000):
            for reason in (f"nccl hit async error: {text}", f"NCCL Async Error: {text} \nNCCL Last Error: "):
                assert classify(f"Aborting process on rank 0 due to error - {reason}") == classes.get(code), reason


@needs_cuda_build
def test_cuda_errors_are_classified() -> None:
    describe = ctypes.CDLL(str(find_library("libcudart.so.*"))).cudaGetErrorString
    codes = {
        "Hardware": (214, 220),
        "DeviceError": (46, 226, 702, 719, 999),
        "OutOfMemory": (2,),
        "CodeError": (35, 209, 222, 700, 710, 714, 715, 716, 718, 803, 804),
    }
    for expected, code in ((name, code) for name, numbers in codes.items() for code in numbers):
        message = f"CUDA error: {describe_code(describe, code)}"
        error = gpu_errors.find_gpu_error(message)
        assert error and error.kind.failure_class == expected, message
        assert error.kind.is_sticky == (code not in (2, 35, 209, 222, 803, 804)), message


ABORTING_SCRIPT = """
import os, resource, sys, threading, time

def descend(depth, function):
    descend(depth - 1, function) if depth else function()

def abort():
    print("Aborting process on rank 0 due to timeout - collective operation timed out", file=sys.stderr, flush=True)
    os.abort()

resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
for _ in range(2):
    threading.Thread(target=descend, args=(100, lambda: time.sleep(60)), daemon=True).start()
descend(100, abort)
"""


@pytest.mark.parametrize(
    "launcher",
    [
        [],
        ["sh", "-c", '"$@"; exit', "sh"],
        [sys.executable, "-m", "torch.distributed.run", "--standalone", "--no-python"],
    ],
    ids=["direct", "shell", "torchrun"],
)
def test_real_abort_is_classified(tmp_path: Path, launcher: list[str]) -> None:
    """The stacks of three threads follow the reason, with paths that are as long as those of a library."""
    script = tmp_path / f"{'a' * max(1, 120 - len(str(tmp_path)))}.py"
    script.write_text(ABORTING_SCRIPT)
    command = [*launcher, sys.executable, "-X", "faulthandler", str(script)]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
    assert "Fatal Python error: Aborted" in ended.stderr
    assert classify(ended.stderr, ended.returncode) == "Network"


@pytest.mark.parametrize("module", ["torch.distributed.run", "torch.distributed.launch"])
def test_all_options_of_torchrun_are_known(module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("argparse.ArgumentParser.parse_args", lambda parser, _: parser)
    actions = importlib.import_module(module).parse_args([])._actions
    assert len(actions) > 20
    unknown = []
    for action in actions:
        for option in set(action.option_strings) - {"-h", "--help"}:
            call = parse_launcher(["python", "-m", module, option, *([] if action.nargs == 0 else ["1"]), "train.py"])
            if not call or not (call.own_option or "train.py" in call.program[: 1 + (action.dest == "module")]):
                unknown.append(option)
    assert unknown == []


def share_cell(owner):
    def add():
        nonlocal total
        total += 1

    total = 1
    owner.value = [add, lambda: total]
    add()


def keep_cell_in_frame(owner):
    def run():
        for step in range(2):
            owner.value = lambda: step  # noqa: B023
            yield

    next(frame := run())
    return frame


def add_hook(owner):
    owner.handle = owner.value.register_forward_hook(lambda _, __, output, factor=3: output * factor)


def squash(owner):
    owner.value = distributions.TransformedDistribution(distributions.Normal(1.0, 2.0), distributions.TanhTransform())
    owner.value.log_prob(torch.tensor(0.5))  # An older torch leaves a dead weak reference to the inverse.


def create_holder_of_generator():
    (holder := ConfigParser()).numbers = (number for number in range(9))
    next(holder.numbers)
    return holder


TRACKED = {
    "shared cell": (dict, share_cell, lambda value: value[0]() or value[1]()),
    "hook": (torch.nn.Identity, add_hook, lambda value: value(1)),
    "distribution": (dict, squash, lambda value: value.log_prob(torch.tensor(0.5))),
    "function of Cython": (lambda: [np.random.rand], lambda owner: owner.value.append(1), len),
    "cell of a frame": (dict, keep_cell_in_frame, None),
    "generator": (create_holder_of_generator, lambda owner: next(owner.value.numbers), None),
}
"""How to create, change and observe a value. One that is not observed has no copy, and must be named."""


@pytest.mark.parametrize("kind", TRACKED)
def test_tracked_state_is_restored_or_named(kind, monkeypatch):
    monkeypatch.setattr(library_generators, "find_generators", lambda ignored: [])
    create, change, observe = TRACKED[kind]
    old, new = Process(create), Process(create)
    old.state.find_problems(1)
    _held = change(old.owner)
    named = old.state.find_problems(2)
    if observe is None:
        assert named and all("owner.value" in each for each in named)
    else:
        assert (named, new.load(old.save())) == ({}, {})
        assert observe(new.owner.value) == observe(old.owner.value)
