"""Checks that need one process with a GPU. The argument names one of them."""

import copy
import os
import sys

import torch
import xxhash

from disttrain_runtime.recovery.checks.weights import start_weight_digest
from disttrain_runtime.recovery.data.digests import BatchDigests
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.state.rank_state import to_bytes
from disttrain_runtime.recovery.tracking.optimizers import OptimizerState
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.serialization.digests import (
    RunningChecksum,
    compute_checksum_as_on,
    compute_checksums,
    digest_tensor,
    digest_tensors,
    hash_contents,
    reuse_hashes,
)
from disttrain_runtime.serialization.host_copy import HostCopy
from disttrain_runtime.serialization.packed import PackedState
from disttrain_runtime.serialization.parts import split_into_chunks
from disttrain_runtime.serialization.structure import restore_layouts
from disttrain_runtime.task.checkpoint.files import TaskFiles
from disttrain_runtime.task.data import load_items

DEVICE = torch.device(0)


def check_checksums():
    dtypes = (torch.bool, torch.bfloat16, torch.float8_e4m3fn, torch.complex64, torch.int64)
    tensors = [(torch.rand(5001) * 9).to(dtype) for dtype in dtypes]
    tensors += [torch.rand(()), torch.rand(2, 2100, 2100).transpose(1, 2)]
    on_device = [tensor.to(DEVICE) for tensor in tensors]
    assert len(split_into_chunks(tensors[-1])) == 4
    assert digest_tensors(on_device) == digest_tensors(tensors)
    assert BatchDigests(on_device).read() == BatchDigests([tensor.contiguous() for tensor in tensors]).read() != {}
    for tensor, remote, fetched in zip(tensors, on_device, HostCopy(on_device).read(), strict=True):
        assert digest_tensor(remote) == digest_tensor(fetched) == xxhash.xxh3_64_hexdigest(to_bytes(tensor))
        assert compute_checksums([[remote]]) == [compute_checksum_as_on(DEVICE, [tensor.contiguous()])]
        assert compute_checksums([[tensor]]) == [compute_checksum_as_on(tensor.device, [remote])]
        running = RunningChecksum(DEVICE)
        for chunk in split_into_chunks(tensor):
            running.add_chunk(chunk.contiguous())
        assert compute_checksums([[remote]]) == [running.read()]

    flat = on_device[-1].flatten()
    views = [flat, flat.view(-1, 2100), flat[1:]]
    expected = hash_contents(views)
    with reuse_hashes():
        assert [hash_contents([view])[0] for view in views * 2] == expected * 2

    # Swapped rows leave the sum of a tensor as it is.
    weight = torch.rand(100_000, 2, device=DEVICE)
    swapped = weight.clone()
    swapped[[1, 2]] = weight[[2, 1]]
    assert start_weight_digest([weight])[0]() == start_weight_digest([weight.clone()])[0]()
    assert start_weight_digest([weight])[0]() != start_weight_digest([swapped])[0]()
    assert compute_checksums([[weight]]) != compute_checksums([[swapped]])


def check_snapshot():
    dtypes = (torch.bool, torch.uint8, torch.bfloat16, torch.float32, torch.int64)
    tensors = [(torch.rand(50_002) * 9).to(DEVICE, dtype)[1:] for dtype in dtypes]
    tensors += [torch.rand(shape, device=DEVICE) for shape in ((), (1025,), (4096,))]
    tensors += [torch.rand(2, 2100, 2100, device=DEVICE).transpose(1, 2), torch.rand(9000, device=DEVICE)[::2]]
    assert hash_contents(tensors) == hash_contents([tensor.clone() for tensor in tensors])

    values = torch.rand(10_000, device=DEVICE)
    variants = [values]
    for first, second in ((0, 1), (0, 2), (5, 4101), (9998, 9999)):
        swapped, negated = values.clone(), values.clone()
        swapped[[first, second]] = values[[second, first]]
        negated[[first, second]] *= -1
        variants += [swapped, negated]
    assert len(set(hash_contents(variants))) == len(variants)

    tensors += [torch.ones(0, device=DEVICE), torch.rand(3)]
    file = StateFile()
    file.write(PackedState({"state": {"tensors": tensors}}))
    torch.testing.assert_close(restore_layouts(file.read()["state"])["tensors"], tensors, rtol=0, atol=0)


def check_paged():
    def start():
        model = torch.nn.Linear(100, 100, device=DEVICE)
        optimizer = torch.optim.SGD(model.parameters())
        state = OptimizerState(StateRoots(models={"model": model}, get_optimizers=lambda: [optimizer]), DEVICE)
        return lambda: optimizer.state[model.weight], state

    (get_moments, old), (get_restored, new) = start(), start()
    moments = get_moments()
    # This is how bitsandbytes wraps CUDA's managed memory.
    moments["mean"] = torch.frombuffer(bytearray(40_000), dtype=torch.float32).view(100, 100).normal_()
    moments["mean"].is_paged = True
    assert old.find_problems() == [], old.find_problems()
    new.load_state_dict(copy.deepcopy(old.state_dict()))
    assert torch.equal(get_restored()["mean"], moments["mean"].to(DEVICE))
    assert new.compute_checksums() == old.compute_checksums()
    moments["mean"][50, 1] += 1
    assert new.compute_checksums() != old.compute_checksums()


def check_unpinned():
    import pytest  # The other checks also run in a Python without it.

    os.environ["SIMGPU_NO_PINNING"] = "1"
    values = torch.arange(4.0)
    with pytest.raises(RuntimeError, match="out of memory"):
        values.pin_memory()
    assert torch.equal(HostCopy([values.to(DEVICE)]).read()[0], values)
    assert [item.item() for item in load_items(values, [3, 1], 1, DEVICE)] == [3, 1]
    files = TaskFiles().capture({"model": {"weight": values.to(DEVICE)}}, {})
    assert b"".join(files["model.safetensors"].read()).endswith(to_bytes(values))


if __name__ == "__main__":
    globals()[f"check_{sys.argv[1]}"]()
