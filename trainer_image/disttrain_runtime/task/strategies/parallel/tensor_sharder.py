"""Shards the layers of a `TensorPlan` with DTensor, and checks that the model still computes the same function.

Between the layers of a pair, the model's own code runs on a slice of the features. That is correct only if it treats
features or heads independently, which its structure does not reveal. The sharded layers therefore have a second mode,
in which each of them takes and returns all features. This *gathering* mode equals the unsharded model whatever the
plan, so it is the reference for the check, and no rank needs the whole model.

torch's `ColwiseParallel` and `RowwiseParallel` do the same as the hooks here, but they have one fixed mode, reject
GPT-2's `Conv1D`, and replace tied parameters with separate ones.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor

from disttrain_contract.strategy import Parallelism
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.strategies.blocks import get_layer_chain
from disttrain_runtime.task.strategies.parallel.sequence import SEQUENCE_DIM, apply_sequence_parallel
from disttrain_runtime.task.strategies.parallel.shard import ModelShard
from disttrain_runtime.task.strategies.parallel.slice_rng import SliceRandomness
from disttrain_runtime.task.strategies.parallel.tensor_plan import (
    COLUMN,
    GATHERED_COLUMN,
    ROW,
    SPLIT_ROW,
    SUMMED_GRADIENTS,
    get_placement,
    is_within,
    resolve_tensor_plan,
)
from disttrain_runtime.task.strategies.parallel.trial_pass import (
    TrialPart,
    TrialPassError,
    TrialResult,
    find_difference,
    has_half_precision,
    run_trial_pass,
)
from disttrain_runtime.task.strategies.precision import Precision
from disttrain_runtime.task.strategies.trials import is_different, make_sketch
from disttrain_runtime.torch_compat.modules import get_parameter_table

logger = logging.getLogger(__name__)

_MAX_FINDING_BYTES = 300


@dataclass(frozen=True, slots=True)
class _Finding:
    """The result of comparing the two modes, with one of its texts set unless they agree."""

    obstacle: str = ""
    """Why the gathering mode could not run."""
    difference: str = ""


class _InputSketches:
    """A hook that collects the inputs of layers."""

    def __init__(self) -> None:
        self.sketches: list[Tensor] = []

    def __call__(self, layer: nn.Module, args: tuple[Any, ...]) -> None:
        if args[0].is_floating_point():
            self.sketches.append(make_sketch(args[0]))


class TensorSharder:
    """Applies tensor parallelism for the tensor-parallel, FSDP and pipeline plans.

    Attributes:
        plan: The layers to shard.
        randomness: Gives each rank its own random numbers for its slices.
        is_gathering: Whether the layers of a pair exchange all features. A guessed plan does until it is verified.
        draws_in_slices: Whether `verify` has found random numbers in the sharded activations of any rank.

    Raises:
        TaskError: The task's model cannot be sharded.
    """

    _mesh: DeviceMesh

    def __init__(self, task: Task, options: Parallelism) -> None:
        self._ranks = options.tensor
        self.randomness = SliceRandomness()
        self._is_sequence_parallel = options.sequence
        can_shard_tied = options.stages == 1 and not options.sequence
        self.plan = resolve_tensor_plan(task.model, task.tensor_plan, options.tensor, can_shard_tied=can_shard_tied)
        self.is_gathering = self.plan.is_guessed
        self.draws_in_slices = False
        if options.sequence and self.plan.is_guessed:
            raise TaskError(
                "Task: parallelism.sequence needs to be told which layers to shard. Name them in tensor_plan, or "
                "remove parallelism.sequence."
            )

    def shard(self, model: nn.Module, mesh: DeviceMesh, within: Sequence[str] = ("",)) -> None:
        """Shard layers in place. Nothing is sent, and the parameters may be on the meta device.

        Args:
            model: The unsharded model.
            mesh: The tensor-parallel ranks.
            within: Only layers inside these modules are sharded.
        """
        styles = {name: style for name, style in self.plan.styles.items() if is_within(name, within)}
        layers = {model.get_submodule(name): style for name, style in styles.items()}
        self._mesh = mesh
        randomness = self.randomness
        randomness.follow_pairs(model, styles, mesh)
        if self._is_sequence_parallel:
            chain = [(name, layer) for name, layer in get_layer_chain(model) if is_within(name, within)]
            norms = apply_sequence_parallel(chain, self.plan.styles, mesh, lambda: not self.is_gathering, randomness)
            layers |= dict.fromkeys(norms, SUMMED_GRADIENTS)
        _distribute_parameters({layer: style for layer, style in layers.items() if style != SUMMED_GRADIENTS}, mesh)
        for layer, style in layers.items():
            if style == SUMMED_GRADIENTS:
                for module in layer.modules():
                    _transform_parameters(module, partial(self._sum_gradient, mesh))
                continue
            layer.register_forward_pre_hook(partial(self._prepare_input, mesh, style))
            layer.register_forward_hook(partial(self._prepare_output, style))
            if isinstance(layer, nn.Embedding):
                _transform_parameters(layer, _shard_gradient)
        self._set_gathering(model, self.is_gathering)

    def verify(self, shard: ModelShard, precision: Precision, prepare: Callable[[bool], Sequence[TrialPart]]) -> None:
        """Compare the outputs and gradients of both modes. Collective.

        Training continues in gathering mode if they cannot be compared, or if they differ and the task did not name
        the layers. It also does if the slices cannot get their own dropout masks.

        Args:
            shard: The sharded model.
            precision: The precision of training.
            prepare: Returns this rank's parts of a forward pass, given whether it is in training mode.

        Raises:
            TaskError: They differ under `Task.tensor_plan`, or the model uses a sharded parameter outside its layer.
        """
        if {COLUMN, ROW}.isdisjoint(self.plan.styles.values()):
            return
        parts = prepare(True)
        finding = self._compare_modes(shard, precision, parts, training=True)
        if finding.obstacle:
            finding = self._compare_modes(shard, precision, prepare(False), training=False)
        self._set_gathering(shard.model, finding != _Finding())
        if "DTensor" in finding.obstacle:
            raise TaskError(
                "Task: the model does not work with sharded layers, probably because it uses the weight of one "
                f"without calling the layer ({finding.obstacle}). Name only other layers in tensor_plan, or use "
                "parallelism.shard: full instead."
            )
        if finding.difference and self.plan.is_explicit:
            advice = (
                f"Use {GATHERED_COLUMN!r} and {SPLIT_ROW!r} for other layers, and {SUMMED_GRADIENTS!r} for a module "
                "with parameters inside a pair, or remove tensor_plan to have the layers chosen for you."
            )
            if self._is_sequence_parallel:
                advice = (
                    "With parallelism.sequence, the rest of a block must also treat positions independently. Move a "
                    "sum over positions or a position index out of the blocks, or remove parallelism.sequence."
                )
            raise TaskError(
                f"Task: tensor_plan changes what the model computes: {finding.difference}. The code between a "
                f"{COLUMN!r} layer and its {ROW!r} layer must treat features or attention heads independently. {advice}"
            )
        if not self.is_gathering:
            finding = self._separate_random_numbers(shard, precision, parts)
            self._set_gathering(shard.model, finding != _Finding())
        # If the model also fails in training, the first step reports that with its traceback.
        if self.is_gathering:
            logger.warning(
                "Each tensor-parallel layer exchanges all its features, which is slower, because otherwise %s. "
                "Task.tensor_plan can name the pairs of layers that do not need this.",
                finding.difference or f"the result would be unchecked ({finding.obstacle})",
            )

    def _compare_modes(
        self, shard: ModelShard, precision: Precision, parts: Sequence[TrialPart], *, training: bool
    ) -> _Finding:
        """Return the same finding on all ranks. Collective."""

        def run(*, is_gathering: bool, seed: int = 0) -> TrialResult | str:
            self._set_gathering(shard.model, is_gathering)
            try:
                return run_trial_pass(shard, precision, parts, training=training, seed=seed)
            except TrialPassError as error:
                return str(error)

        def compare(actual: TrialResult | str, expected: TrialResult) -> str:
            if isinstance(actual, str):
                return f"the model fails on a slice ({actual})"
            return find_difference(actual, expected, shard, precision) or ""

        expected = run(is_gathering=True)
        finding = _agree(shard, _Finding(obstacle=expected if isinstance(expected, str) else ""))
        if finding.obstacle or isinstance(expected, str):
            return finding
        finding = _agree(shard, _Finding(difference=compare(run(is_gathering=False), expected)))
        if finding.difference:
            # A slice draws other random numbers than the whole tensor, so a random model differs under any plan.
            is_random = bool(compare(run(is_gathering=True, seed=1), expected))
            if shard.group.all_reduce_max([is_random])[0]:
                return _Finding(obstacle="the model draws random numbers")
        return finding

    def _separate_random_numbers(self, shard: ModelShard, precision: Precision, parts: Sequence[TrialPart]) -> _Finding:
        """Give each slice its own random numbers if the model draws any there, and check the result. Collective."""
        randomness = self.randomness
        run = partial(run_trial_pass, shard, precision, parts, training=True, has_dropout=True)
        replicated: list[Tensor] = []
        sliced_styles = (ROW, SUMMED_GRADIENTS, COLUMN) if self._is_sequence_parallel else (ROW, SUMMED_GRADIENTS)
        randomness.is_enabled = randomness.is_probing = True
        with suppress(TrialPassError), ExitStack() as hooks, torch.compiler.set_stance("force_eager"):
            record = _InputSketches()
            for layer in (shard.model.get_submodule(n) for n, s in self.plan.styles.items() if s not in sliced_styles):
                hooks.enter_context(layer.register_forward_pre_hook(record, prepend=True))
            replicated = run().outputs + record.sketches
        has_failed, has_drawn = shard.group.all_reduce_max([not replicated, randomness.has_drawn])
        randomness.is_probing = False
        randomness.is_enabled = self.draws_in_slices = bool(has_drawn)
        if not has_drawn:
            return _Finding()
        finding = _Finding(obstacle="a trial with dropout has failed") if has_failed else _Finding()
        for sketch in () if has_failed else replicated:
            largest = sketch.clone()
            dist.all_reduce(largest, dist.ReduceOp.MAX, self._mesh.get_group())
            if is_different(sketch, largest, is_half=has_half_precision(shard, precision)):
                finding = _Finding(difference="the dropout masks of the slices would reach a replicated activation")
        try:
            run()  # A model that is compiled as one graph cannot switch its generator.
        except TrialPassError as error:
            finding = _Finding(obstacle=str(error))
        finding = _agree(shard, finding)
        randomness.is_enabled = finding == _Finding()
        return finding

    def _set_gathering(self, model: nn.Module, is_gathering: bool) -> None:
        self.is_gathering = is_gathering
        for (name, attribute), count in self.plan.head_counts.items():
            attention = model.get_submodule(name)
            if any(isinstance(param, DTensor) for param in attention.parameters()):  # Not on another pipeline stage.
                setattr(attention, attribute, count if is_gathering else count // self._ranks)

    def _prepare_input(self, mesh: DeviceMesh, style: str, layer: nn.Module, args: tuple[Any, ...]) -> tuple[Any, ...]:
        if style == COLUMN and self._is_sequence_parallel and not self.is_gathering:
            positions = DTensor.from_local(args[0], mesh, [Shard(SEQUENCE_DIM)], run_check=False)
            return (positions.redistribute(placements=[Replicate()]), *args[1:])
        is_slice = style == ROW and not self.is_gathering
        features = DTensor.from_local(args[0], mesh, [Shard(-1) if is_slice else Replicate()], run_check=False)
        if style in (ROW, SPLIT_ROW) and not is_slice and not isinstance(layer, nn.Embedding):
            features = features.redistribute(placements=[Shard(-1)])
        return (features, *args[1:])

    def _prepare_output(self, style: str, layer: nn.Module, args: tuple[Any, ...], output: DTensor) -> Tensor:
        placement: Shard | Replicate = Replicate()
        if style == COLUMN and not self.is_gathering:
            placement = Shard(output.ndim - 1)
        elif self._is_sequence_parallel and not self.is_gathering:
            placement = Shard(SEQUENCE_DIM)
        if output.placements != (placement,):
            output = output.redistribute(placements=[placement])
        return output.to_local().clone()  # Autograd forbids in-place operations on the view that `to_local` returns.

    def _sum_gradient(self, mesh: DeviceMesh, param: Tensor) -> Tensor:
        if self.is_gathering:
            return param
        return DTensor.from_local(param, mesh, [Replicate()], run_check=False).to_local(grad_placements=[Partial()])


def _agree(shard: ModelShard, finding: _Finding) -> _Finding:
    """Return the finding of the last rank that has one. Collective."""
    group = shard.group
    (source,) = group.all_reduce_max([-1 if finding == _Finding() else group.rank])
    if source < 0:
        return finding
    text = (finding.obstacle or finding.difference).encode()[:_MAX_FINDING_BYTES].ljust(_MAX_FINDING_BYTES)
    message = [bool(finding.obstacle), *text]
    is_obstacle, *codes = group.all_reduce_max(message if group.rank == source else [0] * len(message))
    description = bytes(codes).decode(errors="ignore").rstrip()
    return _Finding(obstacle=description) if is_obstacle else _Finding(difference=description)


def _distribute_parameters(layers: dict[nn.Module, str], mesh: DeviceMesh) -> None:
    """Replace the layers' parameters with DTensors. Layers that share a parameter share its replacement."""
    owners: dict[int, list[tuple[nn.Module, str]]] = {}
    for layer in layers:
        for name, param in layer.named_parameters(recurse=False):
            owners.setdefault(id(param), []).append((layer, name))
    for uses in owners.values():
        layer, name = uses[0]
        param = layer.get_parameter(name)
        placement = get_placement(layer, name, layers[layer])
        values = distribute_tensor(param.detach(), mesh, [placement], src_data_rank=None)
        sharded = nn.Parameter(values, requires_grad=param.requires_grad)
        for layer, name in uses:
            layer.register_parameter(name, sharded)


def _transform_parameters(module: nn.Module, transform: Callable[[Tensor], Tensor]) -> None:
    """Make a module's forward pass use `transform(parameter)` for each of its own trainable parameters.

    A hook on a parameter would be lost when FSDP or materialization replaces it.
    """
    forward = module.forward

    def forward_with_transform(*args: Any, **kwargs: Any) -> Any:
        current: dict[str, Any] = get_parameter_table(module)
        originals = {name: param for name, param in current.items() if param is not None and param.requires_grad}
        if torch.is_grad_enabled():
            current.update({name: transform(param) for name, param in originals.items()})
        try:
            return forward(*args, **kwargs)
        finally:
            current.update(originals)

    module.forward = forward_with_transform


def _shard_gradient(weight: Tensor) -> Tensor:
    """Keep only this rank's rows of an embedding's gradient. Torch computes the rows of the whole vocabulary."""
    assert isinstance(weight, DTensor)
    view = weight.view_as(weight)
    placements = weight.placements
    view.register_hook(lambda gradient: gradient.redistribute(placements=placements))  # type: ignore[no-untyped-call]
    return view
