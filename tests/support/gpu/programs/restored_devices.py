"""Checks of what a restore does to the GPUs of one process, which has two. The arguments name the checks."""

import io
import sys
import threading
from unittest.mock import patch

import torch
from torch import nn

from disttrain_runtime.distributed import other_streams
from disttrain_runtime.distributed.group import SoloGroup
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.state.rank_state import capture_rng, join_parts, preserve_rng, restore_rng, split_parts
from disttrain_runtime.recovery.tracking.contents import read_contents
from disttrain_runtime.recovery.tracking.decoding import Decoder
from disttrain_runtime.recovery.tracking.encoding import Encoder
from disttrain_runtime.recovery.tracking.graph import ObjectGraph
from disttrain_runtime.recovery.tracking.optimizers import OptimizerState
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.serialization.packed import PackedState
from disttrain_runtime.serialization.places import set_own_device
from disttrain_runtime.serialization.structure import restore_layouts

FIRST, SECOND = torch.device(0), torch.device(1)
GPU = torch.get_device_module()


def pass_through_file(state):
    file = StateFile()
    file.write(PackedState({"state": state}))
    return file.read()["state"]


class Training:
    def __init__(self, *devices):
        set_own_device(devices[0])
        self.model = nn.ModuleList(nn.Linear(4, 4, device=device) for device in devices)
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        roots = StateRoots(models={"model": self.model}, get_optimizers=lambda: [self.optimizer])
        self.state = OptimizerState(roots, devices[0])

    def step(self):
        for parameter in self.model.parameters():
            parameter.grad = torch.randn_like(parameter)
        self.optimizer.step()

    def list_tensors(self):
        return [value for state in self.optimizer.state.values() for value in state.values()]


def check_optimizer_returns_to_each_gpu():
    for saved_on, loaded_on in [((FIRST, SECOND), (FIRST, SECOND)), ((FIRST, SECOND), (SECOND, FIRST))]:
        old = Training(*saved_on)
        old.step()
        assert old.state.find_problems() == []
        saved = pass_through_file(old.state.state_dict())
        new = Training(*loaded_on)
        new.state.load_state_dict(saved)
        assert new.state.compute_checksums() == old.state.compute_checksums()
        assert all(state["exp_avg"].device == key.device for key, state in new.optimizer.state.items())


def check_values_return_to_each_gpu():
    for own in (FIRST, SECOND):  # The current device is always the first.
        set_own_device(own)
        tensors = [torch.ones(2, device=device) for device in (FIRST, SECOND, "cpu")]
        devices = [tensor.device for tensor in tensors]
        assert [each.device for each in restore_layouts(pass_through_file(tensors))] == devices
        graph = ObjectGraph({}, {})
        encoded = Encoder(graph, read_contents).encode("", [tensors, devices, list(map(torch.Generator, devices))])
        copies, named, generators = Decoder(graph, own).decode("", encoded)
        assert [each.device for each in copies] == named == [each.device for each in generators] == devices


def check_optimizer_keeps_its_addresses():
    """A CUDA graph that the set-up has captured goes on using the memory of the state."""
    old, new = Training(FIRST), Training(FIRST)
    for training in (old, old, new):
        training.step()
    captured = new.list_tensors()
    new.state.load_state_dict(pass_through_file(old.state.state_dict()))
    assert list(map(torch.Tensor.data_ptr, new.list_tensors())) == list(map(torch.Tensor.data_ptr, captured))
    torch.testing.assert_close(captured, old.list_tensors(), rtol=0, atol=0)


def draw():
    return [torch.rand(3, device=device).tolist() for device in (FIRST, SECOND)]


def check_each_generator_is_restored():
    draw()
    rng = capture_rng()
    expected = draw()
    restore_rng(rng)
    assert draw() == expected
    # A stored state of 0.7.0 has only the generator of the current GPU.
    *others, gpus = split_parts(rng)
    restore_rng(join_parts(*others, gpus[: len(gpus) // 2]))
    first, second = draw()
    assert first == expected[0] and second != expected[1]


def check_save_leaves_cudnn_dropout_alone():
    if hasattr(torch, "simgpu"):

        def drop(values):
            return torch.simgpu.apply_cudnn_dropout(values, 0.5)
    else:
        lstm = nn.LSTM(8, 8, num_layers=2, dropout=0.5, device=FIRST)

        def drop(values):
            return lstm(values)[0]

    def train(*, saves):
        torch.manual_seed(0)
        drop(torch.ones(8, 8, device=FIRST))
        if saves:
            with preserve_rng():
                torch.save(torch.rand(1), io.BytesIO())
        return drop(torch.ones(8, 8, device=FIRST)).tolist()

    assert train(saves=True) == train(saves=False)


def check_other_streams_are_awaited():
    average = torch.zeros(1, device=SECOND)
    torch.simgpu.late_kernels.append(lambda: average.add_(1))
    SoloGroup(0, 1, FIRST).wait_for_device()
    assert average.item() == 1


def check_posted_receive_does_not_block():
    """The stream of a receive that belongs to the next step stays busy until that step runs."""
    streams, num_waits = other_streams.OtherStreams(), 0
    with patch.object(other_streams, "_WAIT_SECONDS", 0.05):
        for _ in range(6):
            arrived = threading.Event()
            torch.simgpu.late_kernels[:] = [arrived.wait]
            streams.wait()
            waiting = streams._waiting
            streams.wait()
            assert streams._waiting is waiting
            num_waits += not waiting.is_done
            arrived.set()
            waiting.join()
    assert num_waits == 3


if __name__ == "__main__":
    for name in sys.argv[1:]:
        globals()[f"check_{name}"]()
