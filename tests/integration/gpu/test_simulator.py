"""The simulator follows the rules of CUDA and NCCL that the other tests rely on. Each check runs on two ranks."""

from __future__ import annotations

import copy
import io
import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import checkpoint
from torch.distributed.fsdp import fully_shard

from disttrain_runtime.agent.diagnosis.classify import RankExit, classify_exit
from disttrain_runtime.distributed.group import find_backend_error
from support.gpu.jobs import build_gpu_environment, simulator_only
from support.harness.gloo_ranks import DEADLINE, MP_CONTEXT
from support.harness.local_run import build_environment

pytestmark = [pytest.mark.torch, simulator_only]

GPU = "simgpu"
WAITS = itertools.count()


def train(device, wrap=None):
    """Return a trained model and its outputs. With `wrap`, each rank trains on half of the batch."""
    torch.manual_seed(0)
    encoder = nn.TransformerEncoderLayer(8, 2, 16, 0.0, batch_first=True)
    model = nn.Sequential(nn.Conv1d(4, 4, 1), encoder, nn.Linear(8, 2)).to(device)
    inputs = torch.randn(4, 4, 8).to(device)
    batch = inputs
    if wrap:
        model = wrap(model)
        batch = inputs[dist.get_rank() :: 2]
    optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
    for _ in range(3):
        optimizer.zero_grad()
        model(batch).square().mean().backward()
        optimizer.step()
    return model, model(inputs).detach().cpu()


def check_mixed_devices_raise():
    x = torch.ones(2, device=f"{GPU}:0")
    for other in ("cpu", f"{GPU}:1"):
        with pytest.raises(RuntimeError, match="same device"):
            x.add(x.to(other))
    with pytest.raises(TypeError, match="convert"):
        x.numpy()
    with pytest.raises(RuntimeError, match="generator"):
        x.normal_(generator=torch.Generator())
    assert (x * torch.tensor(2.0))[torch.tensor([0])].item() == 2


def check_device_has_own_generator():
    host_state = torch.get_rng_state()
    state = torch.simgpu.get_rng_state()
    first = torch.rand(4, device=GPU)
    assert host_state.equal(torch.get_rng_state())
    assert not first.equal(torch.rand(4, device=GPU))
    torch.simgpu.set_rng_state(state)
    assert first.equal(torch.rand(4, device=GPU))


def check_save_and_copy():
    x = torch.arange(4, device=GPU)
    file = io.BytesIO()
    torch.save(x, file)
    assert torch.load(io.BytesIO(file.getvalue())).equal(copy.deepcopy(x))


def check_move_keeps_parameters():
    layer = nn.Linear(2, 2)
    weight = layer.weight
    assert layer.to(GPU).weight is weight
    assert weight.is_simgpu
    assert layer.cpu().weight is weight


def check_autocast():
    with torch.autocast(GPU, torch.bfloat16):
        assert nn.Linear(2, 2).to(GPU)(torch.ones(1, 2, device=GPU)).dtype == torch.bfloat16


def check_cpu_tensor_and_any_source_raise():
    with pytest.raises(RuntimeError, match="cpu"):
        dist.all_reduce(torch.ones(1))
    with pytest.raises(RuntimeError, match="(?i)any_?source"):
        dist.recv(torch.ones(1, device=GPU))


def check_tags_are_ignored():
    x = torch.full((1,), dist.get_rank(), device=GPU)
    if dist.get_rank() == 1:
        dist.send(x, 0, tag=1)
    else:
        dist.recv(x, 1, tag=2)
    assert x.item() == 1


def check_ddp_matches_cpu():
    torch.testing.assert_close(train(GPU, nn.parallel.DistributedDataParallel)[1], train("cpu")[1])


def check_fsdp_matches_cpu_and_saves():
    model, outputs = train(GPU, fully_shard)
    torch.testing.assert_close(outputs, train("cpu")[1])
    checkpoint.save(model.state_dict(), checkpoint_id="checkpoint")
    checkpoint.load(model.state_dict(), checkpoint_id="checkpoint")


def check_lost_peer_blocks_and_leaves_arbitrary_data():
    if dist.get_rank() == 1:
        os._exit(0)
    results = [torch.ones(1, device=GPU) for _ in range(50)]
    for result in results:
        dist.all_reduce(result)
    reader = threading.Thread(target=results[0].item, daemon=True)
    reader.start()
    reader.join(0.2)
    assert reader.is_alive()
    dist.group.WORLD.abort()
    reader.join()
    assert len({result.item() for result in results if 0 < result < 1}) > 10
    with pytest.raises(dist.DistBackendError, match="aborted"):
        dist.all_reduce(results[0])
    os._exit(0)


def check_event_completes_after_a_wait_or_many_kernels():
    stream = torch.simgpu.current_stream()
    first, second = stream.record_event(), stream.record_event()
    waits = torch.simgpu.host_waits.total()
    assert not first.query()
    first.synchronize()
    assert first.query() and not second.query()
    launch_many_kernels()
    assert second.query()
    assert torch.simgpu.host_waits.total() == waits + 1


def check_copy_to_host_arrives_with_its_event():
    values = torch.ones(4, device=GPU)
    copied = values.to("cpu", non_blocking=True)
    event = torch.simgpu.current_stream().record_event()
    values.zero_()
    assert not copied.eq(1).any()
    event.synchronize()
    assert copied.eq(1).all()


def launch_many_kernels():
    x = torch.ones(1, device=GPU)
    for _ in range(1024):
        x.neg_()


def check_failed_collective_blocks_events_and_is_recorded():
    if dist.get_rank() == 1:
        os._exit(0)
    dist.all_reduce(torch.ones(1, device=GPU))
    event = torch.simgpu.current_stream().record_event()
    launch_many_kernels()
    assert not event.query()
    dist.group.WORLD.abort()  # As torch's watchdog does.
    assert event.query()
    assert "COMM_ERROR" in find_backend_error()
    os._exit(0)


def observe_wait(operation):
    """Let rank 1 join an operation late, and return whether rank 0 spins and its other threads answer meanwhile."""
    pids = [None, None]
    dist.all_gather_object(pids, os.getpid())
    request, answer, state = (Path(f"{name}-{next(WAITS)}") for name in ("request", "answer", "state"))
    if dist.get_rank() == 1:
        time.sleep(1)
        request.touch()
        time.sleep(1)
        states = set()
        for _ in range(20):  # The thread may be waiting for the GIL at any one moment.
            states.add(Path(f"/proc/{pids[0]}/stat").read_text().rpartition(") ")[2][0])
            time.sleep(0.003)
        state.write_text(f"{'spins' if 'R' in states else 'sleeps'}, {'answers' if answer.exists() else 'is silent'}")
        operation()
    else:
        threading.Thread(target=answer_request, args=(request, answer), daemon=True).start()
        operation()
    return state.read_text()


def answer_request(request, answer):
    while not request.exists():
        time.sleep(0.01)
    answer.touch()


def reduce_one():
    dist.all_reduce(value := torch.ones(1, device=GPU))
    assert value.item() == 2


def receive_from_rank_one():
    (dist.send if dist.get_rank() == 1 else dist.recv)(torch.ones(1, device=GPU), 1 - dist.get_rank())


def wait_behind_failed_collective():
    """Block rank 0 until its watchdog aborts the communicator, which rank 1 does not affect."""
    if dist.get_rank() == 0:
        os.environ.update(
            TORCH_NCCL_ASYNC_ERROR_HANDLING="1", SIMGPU_WATCHDOG_SECONDS="4", SIMGPU_TEARDOWN_SECONDS="99"
        )
        device = torch.device(GPU, 0)
        backend = torch.simgpu.nccl.StrictBackend(dist.HashStore(), 0, 1, dist.default_pg_timeout, device)
        backend.fail("the link is down")
        torch.simgpu.synchronize()
        backend.shutdown()


def check_waits_spin():
    for operation in (reduce_one, wait_behind_failed_collective):
        assert observe_wait(operation) == "spins, answers"


def check_waits_can_hold_the_gil():
    os.environ["SIMGPU_HOLD_GIL"] = "1"
    for operation in (reduce_one, receive_from_rank_one, wait_behind_failed_collective):
        assert observe_wait(operation) == "spins, is silent"


def check_connect_takes_configured_time():
    os.environ["SIMGPU_CONNECT_SECONDS"] = "35"
    with mock.patch("time.sleep") as sleep:
        dist.new_group()
        sleep.assert_any_call(35)


def run_rank(rank, check, folder):
    signal.alarm(int(DEADLINE))
    os.chdir(folder)
    os.environ["TORCH_NCCL_ASYNC_ERROR_HANDLING"] = "0"
    torch.accelerator.set_device_index(rank)
    dist.init_process_group("nccl", store=dist.FileStore("store"), rank=rank, world_size=2)
    dist.barrier()
    check()
    dist.barrier()


def run_check(check, folder):
    torch.multiprocessing.start_processes(run_rank, (check, folder), 2, start_method=MP_CONTEXT.get_start_method())


@pytest.mark.parametrize("check", [value for name, value in globals().items() if name.startswith("check_")])
def test_simulator(call_on_gpus, check, tmp_path):
    call_on_gpus(run_check, check, tmp_path)


LOSE_PEER = """
import os, torch, torch.distributed as dist
rank = int(os.environ["LOCAL_RANK"])
torch.accelerator.set_device_index(rank)
dist.init_process_group("nccl", store=dist.FileStore("store"), rank=rank, world_size=2)
dist.barrier()
if rank == 1:
    os._exit(0)
dist.barrier()
"""


@pytest.mark.parametrize("holds_gil", ["0", "1"])
def test_watchdog_aborts_rank_that_has_lost_its_peer(tmp_path, holds_gil):
    env = build_environment(build_gpu_environment()) | {"PYTHONFAULTHANDLER": "1", "SIMGPU_HOLD_GIL": holds_gil}
    command = [sys.executable, "-c", LOSE_PEER]
    with subprocess.Popen(command, env=env | {"LOCAL_RANK": "1"}, cwd=tmp_path):
        rank = subprocess.run(
            command, env=env | {"LOCAL_RANK": "0"}, cwd=tmp_path, capture_output=True, text=True, timeout=DEADLINE
        )
    assert rank.returncode == -signal.SIGABRT and "Fatal Python error: Aborted" in rank.stderr
    failure = classify_exit(RankExit(rank=0, local_rank=0, status=rank.returncode, stderr=rank.stderr))
    assert failure.failure_class == "Network" and failure.message.startswith("Aborting process on rank 0 due to error")
