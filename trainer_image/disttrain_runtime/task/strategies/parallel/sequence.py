"""Sequence parallelism, an option of tensor parallelism that also shards activations along the sequence.

Tensor parallelism repeats norms, dropout and residual sums on all T ranks. Here each rank computes them for 1/T of the
positions, which divides the memory of those activations by T. A `column` layer all-gathers the positions and a `row`
layer reduce-scatters them. Together these send as much as the all-reduce that they replace, or 1.5 times as much on
gloo, which implements reduce-scatter as an all-reduce. See Korthikanti et al. 2022, "Reducing Activation Recomputation
in Large Transformer Models".

A block is an element of the model's layer chain that contains sharded `nn.Linear` layers. Activations of shape (batch,
sequence, features) are sharded before a region of consecutive blocks and gathered after it, which adds one all-gather
in each direction. Outside its sharded layers, a block must treat every position independently.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Replicate, Shard

from disttrain_runtime.errors import TaskError
from disttrain_runtime.task.strategies.parallel.slice_rng import SliceRandomness
from disttrain_runtime.task.strategies.parallel.tensor_plan import COLUMN, ROW

SEQUENCE_DIM = 1
_NORMS = (nn.LayerNorm, nn.RMSNorm)


def apply_sequence_parallel(
    chain: Sequence[tuple[str, nn.Module]],
    plan: Mapping[str, str],
    mesh: DeviceMesh,
    is_active: Callable[[], bool],
    randomness: SliceRandomness,
) -> list[nn.Module]:
    """Shard the positions around each region of blocks. `TensorSharder` shards the layers inside them.

    Args:
        chain: Named modules, each of which feeds the next.
        plan: `COLUMN` or `ROW` for each layer to shard, by qualified name.
        mesh: The one-dimensional tensor-parallel mesh.
        is_active: Returns whether a pass shards the positions. The reference pass of the check does not.
        randomness: Gives each rank its own dropout masks for its positions.

    Returns:
        The norms of the blocks, of whose gradients each rank computes only its positions' contribution.

    Raises:
        TaskError: A block is not supported.
    """
    is_block = [any(_is_inside(layer, name) for layer in plan) for name, _ in chain]
    norms = []
    for index, (name, block) in enumerate(chain):
        if not is_block[index]:
            continue
        norms += list_norms(name, block, plan)
        randomness.follow_positions(block)
        if index == 0 or not is_block[index - 1]:
            block.register_forward_pre_hook(partial(_shard_input, name, mesh, is_active))
        if index + 1 == len(chain) or not is_block[index + 1]:
            block.register_forward_hook(partial(_gather_output, mesh, is_active))
    return norms


def list_norms(name: str, block: nn.Module, plan: Mapping[str, str]) -> list[nn.Module]:
    """Return the norms of a block.

    Raises:
        TaskError: The block contains a module that may not treat positions independently, or that cannot be sharded.
    """
    norms: list[nn.Module] = []
    for local_name, module in block.named_modules():
        full_name = f"{name}.{local_name}" if local_name else name
        if full_name in plan:
            _check_nested_linear(local_name, full_name, module, plan[full_name])
        elif isinstance(module, _NORMS):
            _check_norm_shape(full_name, module)
            norms.append(module)
        elif any(True for _ in module.parameters(recurse=False)):
            raise TaskError(
                f"Task: parallelism.sequence does not support {full_name!r} ({type(module).__name__}). "
                "Besides the layers in tensor_plan, a block may contain only nn.LayerNorm and nn.RMSNorm. "
                "Add the layer to tensor_plan, or remove parallelism.sequence."
            )
    return norms


def _shard_input(
    name: str, mesh: DeviceMesh, is_active: Callable[[], bool], block: nn.Module, inputs: tuple[Any, ...]
) -> tuple[Any, ...]:
    """Validate and shard the input of the first block of a region."""
    check_sequence_input(name, inputs, mesh.size())
    if not is_active():
        return inputs
    whole = DTensor.from_local(inputs[0], mesh, [Replicate()], run_check=False)
    return (whole.redistribute(placements=[Shard(SEQUENCE_DIM)]).to_local(),)


def _gather_output(
    mesh: DeviceMesh, is_active: Callable[[], bool], block: nn.Module, inputs: tuple[Any, ...], output: Tensor
) -> Tensor:
    """Gather the output of a region's last block, and clone it because a pipeline stage may not return a view."""
    if not is_active():
        return output
    return DTensor.from_local(output, mesh, [Shard(SEQUENCE_DIM)], run_check=False).full_tensor().clone()


def check_sequence_input(name: str, inputs: Sequence[Any], ranks: int) -> None:
    """Raise `TaskError` unless the inputs are one 3-D tensor whose sequence length is divisible by `ranks`."""
    if len(inputs) != 1 or not isinstance(inputs[0], Tensor) or inputs[0].dim() != 3:
        shapes = ", ".join(str(tuple(x.shape)) if isinstance(x, Tensor) else type(x).__name__ for x in inputs)
        raise TaskError(
            "Task: parallelism.sequence needs one input of shape (batch, sequence, features), but block "
            f"{name!r} gets {shapes or 'none'}. Change the block's input, or remove parallelism.sequence."
        )
    if inputs[0].shape[SEQUENCE_DIM] % ranks:
        raise TaskError(
            f"Task: block {name!r} gets sequences of length {inputs[0].shape[SEQUENCE_DIM]}, which cannot be sharded "
            f"over {ranks} ranks. Pad them to a multiple of {ranks} in collate, or remove parallelism.sequence."
        )


def _is_inside(layer: str, block: str) -> bool:
    return layer == block or layer.startswith(f"{block}.")


def _check_nested_linear(local_name: str, name: str, module: nn.Module, style: str) -> None:
    if not isinstance(module, nn.Linear):
        problem = f"is of type {type(module).__name__}"
    elif not local_name:
        problem = "is a top-level layer"
    elif style not in (COLUMN, ROW):
        problem = f"has the style {style!r}"
    else:
        return
    raise TaskError(
        f"Task: parallelism.sequence shards pairs of nn.Linear layers inside blocks, but {name!r} in tensor_plan "
        f"{problem}. Put it in a block with its norm, remove it from tensor_plan, or remove parallelism.sequence."
    )


def _check_norm_shape(name: str, norm: nn.Module) -> None:
    shape = norm.normalized_shape
    if not isinstance(shape, tuple) or len(shape) != 1:
        raise TaskError(
            f"Task: norm {name!r} normalizes over shape {shape}, but parallelism.sequence supports only norms over "
            "the last dimension. Change the norm, or remove parallelism.sequence."
        )
