"""Finds out by trial whether the task's optimizer gives the same update on parts of the model as on the whole.

A pipeline stage and a parameter server step the optimizer on some parameters only, so a statistic of the whole model,
as in Prodigy or LAMB, would become one of a part. Tensor parallelism and FSDP give it DTensors, on which some
operations see only the local shard. The trials take a few steps on miniatures of a few parameters, with made-up
gradients. They run none of the optimizer's hooks, and change neither the model nor the random state.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext
from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.distributed.tensor.experimental import implicit_replication
from torch.optim import Optimizer
from torch.overrides import TorchFunctionMode
from typing_extensions import override

from disttrain_contract.compat import IntEnum
from disttrain_runtime.errors import is_peer_failure
from disttrain_runtime.task import Task
from disttrain_runtime.task.rng import capture_rng_state, reseed_torch
from disttrain_runtime.task.strategies.combined_optimizer import list_optimizers
from disttrain_runtime.task.strategies.optimizers import create_optimizer, gather_whole_matrices
from disttrain_runtime.task.strategies.parallel.dtensor import select_local, to_local
from disttrain_runtime.torch_compat.optimizers import suspend_step_hooks

logger = logging.getLogger(__name__)

_STEPS = 8
"""RAdam becomes adaptive in its sixth step."""
_MAX_SIZES = (144, 144, 3)
"""The limits of a miniature's first, second and further dimensions. Some optimizers factor only from 128 on."""
_STAND_IN_RATE = 1e-3
"""Replaces a learning rate of zero, which a callback may set later, and with which no update would differ."""
_SHARD_TOLERANCE = 5e-2
"""An optimizer may compute in 16 bits, and shards change the order of its sums."""

_Region = Callable[[int, torch.Size], Tensor]
"""Maps the number and the shape of a miniature to a mask of the elements that get other values and gradients."""


class Coupling(IntEnum):
    """What the update of an element depends on, besides its own value and gradients."""

    NONE = 0
    ELEMENTS = 1
    """The other elements of its parameter, as in Muon and Adafactor."""
    PARAMETERS = 2
    UNKNOWN = 3
    """The trial could not run."""


@dataclass(frozen=True, slots=True)
class OptimizerTrial:
    """Steps new optimizers of a task on miniatures.

    Attributes:
        task: Provides the optimizer's factory and the model.
        device: Where the optimizer runs.
        is_shrunk: Whether the miniatures are small and in float32, which some optimizers do not accept.
    """

    task: Task
    device: torch.device
    is_shrunk: bool = True

    def find_coupling(self) -> Coupling:
        """Change some parameters or elements, and return whether the updates of the others have changed too."""
        try:
            if self._reads_model_gradients():
                return Coupling.UNKNOWN
            base = self._train(_select_nothing)
            regions = {_select_odd: Coupling.PARAMETERS, _select_even: Coupling.PARAMETERS}
            for region, coupling in (regions | {_select_outside_corner: Coupling.ELEMENTS}).items():
                difference = _measure_difference(self._train(region), base, region)
                # An optimizer with its own source of random numbers differs from itself as well.
                if difference and difference > 3 * _measure_difference(self._train(_select_nothing), base, region):
                    return coupling
        except Exception as error:  # The optimizer may raise anything.
            logger.debug("the trial of the optimizer has failed", exc_info=error)
            return replace(self, is_shrunk=False).find_coupling() if self.is_shrunk else Coupling.UNKNOWN
        return Coupling.NONE

    def find_shard_problem(self) -> str | None:
        """Describe what goes wrong on miniatures that are sharded like this rank's parameters. Collective."""
        try:
            whole, other = (self._train(_select_outside_corner, seed=seed) for seed in (0, 1))
        except Exception as error:
            if self.is_shrunk:
                return replace(self, is_shrunk=False).find_shard_problem()
            return f"it cannot be tried ({_describe(error)})"
        try:
            with implicit_replication(), gather_whole_matrices():
                sharded = self._train(_select_outside_corner, is_sharded=True)
        except _UnshardedStateError as error:
            return f"its state {error} is not sharded like the parameter"
        except Exception as error:
            if is_peer_failure(error):
                raise
            return f"it fails on them ({_describe(error)})"
        for actual, expected, repeated in zip(sharded, whole, other, strict=True):
            allowed = _SHARD_TOLERANCE * float(expected.norm()) + 3 * float((repeated - expected).norm())
            if not float((to_local(actual) - select_local(expected, actual)).norm()) <= allowed:
                return "it computes another update from them"
        return None

    def _reads_model_gradients(self) -> bool:
        """Return whether a step reaches the model other than through `param_groups`, which no miniature shows."""
        try:
            with torch.compiler.set_stance("force_eager"):
                self._train(_select_nothing, guard=_ModelGuard(self.task.model))
        except _ModelGradientError:
            return True
        return False

    def _train(
        self, region: _Region, *, is_sharded: bool = False, seed: int = 0, guard: _ModelGuard | None = None
    ) -> list[Tensor]:
        """Return how far a new optimizer moves each miniature."""
        sparse = {id(module.weight) for module in self.task.model.modules() if _has_sparse_gradient(module)}
        generator = torch.Generator().manual_seed(0)
        restore_rng_state = capture_rng_state()
        try:
            optimizer = create_optimizer(self.task, list(self.task.model.parameters()))
            chosen = _choose_parameters(optimizer, is_local=self._is_partitioned)
            shapes = [self._shrink(param.shape) for param in chosen]
            masks = [region(number, shape) for number, shape in enumerate(shapes)]

            def draw(number: int) -> Tensor:
                return torch.randn(shapes[number], generator=generator)

            def place(number: int, values: Tensor) -> Tensor:
                like = chosen[number]
                dtype = torch.promote_types(like.dtype, torch.float32) if self.is_shrunk else like.dtype
                values = values.to(self.device, dtype, copy=True)
                if is_sharded and isinstance(like, DTensor):
                    return distribute_tensor(values, like.device_mesh, like.placements, src_data_rank=None)
                return values

            starts = [place(number, draw(number) * torch.where(mask, 0.1, 0.01)) for number, mask in enumerate(masks)]
            miniatures = [nn.Parameter(start.clone()) for start in starts]
            directions = [draw(number) for number in range(len(chosen))]
            reseed_torch(seed)
            with _substitute(optimizer, dict(zip(map(id, chosen), miniatures, strict=True)), self.device):
                for step in range(_STEPS):
                    for number, miniature in enumerate(miniatures):
                        # Small and steady gradients against large and erratic ones move every kind of statistic.
                        noise = draw(number)
                        steady = 1e-3 * (directions[number] + 0.3 * noise)
                        gradient = place(number, torch.where(masks[number], noise * 3.0 ** (step % 3), steady))
                        miniature.grad = gradient.to_sparse(1) if id(chosen[number]) in sparse else gradient
                    with guard or nullcontext():
                        optimizer.step()
                _check_state_is_sharded(optimizer, miniatures)
        finally:
            restore_rng_state()
        return [miniature.detach() - start for miniature, start in zip(miniatures, starts, strict=True)]

    @property
    def _is_partitioned(self) -> bool:
        return any(isinstance(param, DTensor) for param in self.task.model.parameters())

    def _shrink(self, shape: torch.Size) -> torch.Size:
        if not self.is_shrunk:
            return shape
        return torch.Size(min(size, _MAX_SIZES[min(dim, 2)]) for dim, size in enumerate(shape))


class _ModelGradientError(Exception):
    """An optimizer has asked for the gradient of a real parameter."""


class _ModelGuard(TorchFunctionMode):
    """Raises `_ModelGradientError` when the gradient of one of a model's parameters is read."""

    def __init__(self, model: nn.Module) -> None:
        super().__init__()
        self._params = set(map(id, model.parameters()))

    @override
    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        if getattr(func, "__self__", None) is Tensor.grad and id(args[0]) in self._params:
            raise _ModelGradientError
        return func(*args, **(kwargs or {}))


class _UnshardedStateError(Exception):
    """An entry of the optimizer's state could not be saved in shards. The argument is its name."""


def _check_state_is_sharded(optimizer: Optimizer, params: Sequence[Tensor]) -> None:
    for param in params:
        if not isinstance(param, DTensor) or param not in optimizer.state:
            continue
        for name, value in optimizer.state[param].items():
            if isinstance(value, DTensor) and any(placement.is_partial() for placement in value.placements):
                raise _UnshardedStateError(repr(name))
            if isinstance(value, Tensor) and value.dim() and to_local(value).shape != to_local(param).shape:
                raise _UnshardedStateError(repr(name))


def _choose_parameters(optimizer: Optimizer, *, is_local: bool) -> list[Tensor]:
    """Return the two smallest trained parameters of each kind, from the first two groups of each kind."""
    chosen = []
    for part in list_optimizers(optimizer):
        kinds: list[str] = []
        for group in part.param_groups:
            # A flag or a name may select another algorithm, whereas many groups may differ only in their rates.
            kind = repr([(key, value) for key, value in group.items() if isinstance(value, bool | str)])
            trained = [param for param in group["params"] if param.requires_grad and not (is_local and param.is_meta)]
            if not trained or kinds.count(kind) == 2:
                continue
            kinds.append(kind)
            by_kind: dict[Any, list[Tensor]] = {}
            for param in sorted(trained, key=lambda each: (each.numel() == 1, each.numel())):
                by_kind.setdefault((param.dim(), getattr(param, "placements", None)), []).append(param)
            chosen += [param for params in by_kind.values() for param in params[:2]]
    return chosen


@contextmanager
def _substitute(optimizer: Optimizer, miniatures: dict[int, nn.Parameter], device: torch.device) -> Iterator[None]:
    """Make an optimizer update miniatures, given by the IDs of their parameters, and run no hook.

    Everything is put back, because a factory may return the same optimizer each time.
    """
    groups = [(group, dict(group)) for group in optimizer.param_groups]
    state = dict(optimizer.state)
    entries = {id(param): (param.shape, entry) for param, entry in state.items() if isinstance(param, Tensor)}
    try:
        for param in [param for param in state if isinstance(param, Tensor)]:
            del optimizer.state[param]
        for group, before in groups:
            if before.get("lr") == 0:
                group["lr"] = _STAND_IN_RATE
            group["params"] = [
                miniatures[id(param)] if id(param) in miniatures else torch.ones((1,) * param.dim(), device=device)
                for param in before["params"]
            ]
            for param, miniature in zip(before["params"], group["params"], strict=True):
                if id(param) in entries:  # The constructor has created this state, such as a sum or a copy.
                    shape, entry = entries[id(param)]
                    optimizer.state[miniature] = {k: _shrink_state(v, shape, miniature) for k, v in entry.items()}
        with suspend_step_hooks(list_optimizers(optimizer)):
            yield
    finally:
        optimizer.state.clear()
        for group, before in groups:
            group.clear()
            group.update(before)
        optimizer.state.update(state)


def _shrink_state(value: Any, shape: torch.Size, miniature: Tensor) -> Any:
    if isinstance(value, Tensor) and value.dim() and value.shape == shape:
        return miniature.detach().abs()
    return deepcopy(value)


def _measure_difference(actual: Sequence[Tensor], expected: Sequence[Tensor], region: _Region) -> float:
    """Return the distance of two results outside a region."""
    total = 0.0
    for number, (one, other) in enumerate(zip(actual, expected, strict=True)):
        outside = ~region(number, one.shape)
        total += float((one - other).cpu()[outside].abs().nan_to_num(1.0).sum())
    return total


def _select_nothing(number: int, shape: torch.Size) -> Tensor:
    return torch.full(shape, fill_value=False)


def _select_odd(number: int, shape: torch.Size) -> Tensor:
    return torch.full(shape, number % 2 == 1)


def _select_even(number: int, shape: torch.Size) -> Tensor:
    return torch.full(shape, number % 2 == 0)


def _select_outside_corner(number: int, shape: torch.Size) -> Tensor:
    mask = torch.full(shape, fill_value=True)
    mask[tuple(slice((size + 1) // 2) for size in shape)] = False
    return mask


def _has_sparse_gradient(module: nn.Module) -> bool:
    return isinstance(module, nn.Embedding | nn.EmbeddingBag) and module.sparse


def _describe(error: Exception) -> str:
    return f"{type(error).__name__}: {error}".splitlines()[0][:160]
