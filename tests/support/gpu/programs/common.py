"""The faults and the output that the programs share.

TEST_CASES holds words that are either options of a program or faults. A fault is `NAME` or `NAME:RANK:STEP`, where STEP
counts completed steps, and happens once per job. Further fields are arguments of the fault's action.
TEST_STEPS changes the length of a program.
"""

import hashlib
import os
import signal
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

from disttrain_runtime.distributed.linked_group import LinkedGroup
from disttrain_runtime.recovery.snapshots.snapshots import Snapshots
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.state.dtensors import get_local_tensor

CASES = os.environ.get("TEST_CASES", "").split()
JOB = Path(os.environ["DISTTRAIN_JOB_DIR"])
PAUSE_SECONDS = 8


def kill(model):
    os.kill(os.getpid(), signal.SIGKILL)


def kill_after_pause(model):
    time.sleep(0.5)  # The peers reach their next collective, such as DDP's broadcast of the buffers.
    kill(model)


def kill_in_collective(model):
    """Die during the next operation of the simulated NCCL, which the peer may or may not complete."""
    torch.simgpu.nccl.operation_hooks.append(lambda: kill(model))


def kill_in_transfer(model, side="destination"):
    """Lose this pod now, and make one side of the state transfer to its replacement die too."""
    (JOB / f"kill-{side}").touch()
    lose_pod(model)


def lose_pod(model):
    (JOB / f"broken-pod-{os.getppid()}").touch()


def inject_into_transfers():
    """Print each part that a restore fetches, and die after starting a chunk if `kill_in_transfer` asks for it."""
    has_trained = threading.Event()  # Later transfers go to the buddies.
    begin_training = Snapshots.begin_training
    receive = StateFile.receive

    def receive_and_print(file, group, peer, *args):
        receive(file, group, peer, *args)
        if not has_trained.is_set():
            print(f"FETCHED part {file.label.part} to {group.rank} from {peer}\n", end="", flush=True)

    def wrap(start, side):
        def start_and_inject(group, tensor, peer):
            work = start(group, tensor, peer)
            if not has_trained.is_set() and (JOB / f"kill-{side}").exists():
                (JOB / f"kill-{side}").unlink()
                kill(None)
            return work

        return start_and_inject

    Snapshots.begin_training = lambda snapshots: (has_trained.set(), begin_training(snapshots))
    StateFile.receive = receive_and_print
    LinkedGroup.start_send = wrap(LinkedGroup.start_send, "source")
    LinkedGroup.start_receive = wrap(LinkedGroup.start_receive, "destination")


def wait_for_message(model):
    """Wait for a peer that sends nothing, and that itself waits for this rank's gradients."""
    dist.recv(message := next(model.parameters()).new_zeros(1), 1 - dist.get_rank())
    message.item()


def freeze(model):
    os.kill(os.getpid(), signal.SIGSTOP)


def block_backward(model):
    next(model.parameters()).register_hook(lambda _: time.sleep(600))


def delay_backward(model):
    """Stall one backward pass for longer than a retry of InfiniBand, which takes 4 s."""

    def pause_once(_):
        handle.remove()
        time.sleep(PAUSE_SECONDS)

    handle = next(model.parameters()).register_hook(pause_once)


def spoil_gradient(model):
    next(model.parameters()).register_hook(lambda gradient: gradient * float("nan"))


def break_link(model):
    dist.group.WORLD._get_backend(next(model.parameters()).device).fail("the link is down")


def die_on_sigterm(model):
    signal.signal(signal.SIGTERM, lambda *_: (time.sleep(1), os._exit(1)))
    print("waiting for SIGTERM", flush=True)
    time.sleep(600)


FAULTS = {
    "kill": ("forward", kill),
    "kill-rank-zero": ("start", kill_after_pause),
    "kill-in-validation": ("validation", kill),
    "kill-in-collective": ("start", kill_in_collective),
    "kill-in-validation-collective": ("validation", kill_in_collective),
    "kill-in-transfer": ("forward", kill_in_transfer),
    "freeze": ("forward", freeze),
    "stuck-device": ("forward", block_backward),
    "asleep": ("forward", lambda _: time.sleep(600)),
    "late-loader": ("load", lambda _: time.sleep(PAUSE_SECONDS)),
    "late-backward": ("forward", delay_backward),
    "nan": ("forward", spoil_gradient),
    "block-connect": ("forward", lambda _: (JOB / f"block-{dist.get_rank()}").touch()),
    "link-error": ("validation", break_link),
    "failed-gradients": ("forward", break_link),
    "deadlock": ("forward", wait_for_message),
    "die-on-sigterm": ("forward", die_on_sigterm),
    "ecc": ("forward", lose_pod),
    "nccl-error": ("forward", lambda _: (JOB / f"broken-process-{os.getpid()}").touch()),
}
"""The place and the action of each fault."""


def plan_faults(default_step, default_steps=None):
    """Return the function `inject(place, step, model)`. A fault that names no step takes one from the arguments."""
    os.environ["SIMGPU_BLOCK_CONNECT"] = str(JOB)
    if "transfers" in CASES:
        inject_into_transfers()
    plan = []
    for case in CASES:
        name, *position = case.split(":")
        if name in FAULTS:
            default = (0 if name == "kill-rank-zero" else 1, (default_steps or {}).get(name, default_step))
            rank, step = position[:2] or default
            place, action = FAULTS[name]
            plan.append(((place, int(rank), int(step)), case, action))
    print(*(f"planned fault {case}" for _, case, _ in plan), flush=True)

    def inject(place, step, model):
        for trigger, case, action in plan:
            if trigger == (place, dist.get_rank(), step) and not (JOB / case).exists():
                (JOB / case).touch()
                print(f"fault: {case}", flush=True)
                action(model, *case.split(":")[3:])
        if place == "forward":
            raise_persistent_error()

    return inject


def raise_persistent_error():
    if (JOB / f"broken-pod-{os.getppid()}").exists():
        raise torch.AcceleratorError("CUDA error: uncorrectable ECC error encountered")
    if (JOB / f"broken-process-{os.getpid()}").exists():
        raise dist.DistBackendError(
            "NCCL error: unhandled cuda error. ncclUnhandledCudaError: Call to CUDA function failed."
        )


def get_steps(default):
    return int(os.environ.get("TEST_STEPS", default))


def print_start(step, model):
    # One write keeps the line whole while another thread reports a transfer.
    print(f"START step {step} pid {os.getpid()} on {next(model.parameters()).device}\n", end="", flush=True)


def print_evaluation(step, value):
    print(f"EVALUATION step {step} {float(value)}", flush=True)


def print_result(model, *details):
    """Print a digest of the parameters and buffers, and the lines that waited for the simulated device."""
    if hasattr(torch, "simgpu"):
        print("WAITS", dict(torch.simgpu.host_waits), flush=True)
    data = b"".join(get_local_tensor(tensor).cpu().numpy().tobytes() for tensor in model.state_dict().values())
    print(f"RESULT rank={os.environ['RANK']}", hashlib.sha256(data).hexdigest()[:12], *details, flush=True)
