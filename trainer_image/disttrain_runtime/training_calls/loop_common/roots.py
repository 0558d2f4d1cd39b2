"""Finds the models, the optimizers and the other training state of a loop, from the variables of its frame.

```python
def fit(self):
    model, optimizer, loader = accelerator.prepare(self.model, self.optimizer, self.loader)
    for batch in loader:  # The search starts from `self`, `model`, `optimizer` and `loader`.
        accelerator.backward(model(batch).loss)
        optimizer.step()
```

The tracker stops at the wrappers of frameworks, so this search looks through them, and names the objects behind them.
"""

from __future__ import annotations

import ast
import linecache
import types
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from types import FrameType, SimpleNamespace
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader, Dataset, Sampler
from typing_extensions import override

from disttrain_runtime.recovery.data.passes import OtherLoaders, unwrap_loader
from disttrain_runtime.recovery.state.dtensors import is_dtensor, list_local_tensors
from disttrain_runtime.recovery.tracking import holders, lazy_imports
from disttrain_runtime.recovery.tracking.graph import BASE_ATTRIBUTES, list_module_variables
from disttrain_runtime.recovery.tracking.kinds import (
    DICTS,
    SCALAR_TYPES,
    Adapter,
    Kind,
    classify_type,
    get_first_item,
    is_script_module,
    list_methods,
)
from disttrain_runtime.recovery.tracking.roots import StateRoots
from disttrain_runtime.recovery.tracking.storage import is_ordinary
from disttrain_runtime.system.lookups import reusable
from disttrain_runtime.torch_compat import pipelining
from disttrain_runtime.torch_compat.fsdp import list_sharded_parameters
from disttrain_runtime.torch_compat.tensors import list_gradient_hooks
from disttrain_runtime.training_calls.deepspeed.state import ZeroState, get_local_part
from disttrain_runtime.training_calls.deepspeed.support import find_obstacle, is_engine
from disttrain_runtime.training_calls.frames import read_frame
from disttrain_runtime.training_calls.loop_common.variables import list_live_names

_WRAPPER_PACKAGES = ("accelerate", "lightning", "lightning_fabric")
_UNSUPPORTED = {
    "FullyShardedDataParallel": "the model is sharded by FSDP1. Use fully_shard instead",
}
_ENGINE_MEMBERS = ("module", "basic_optimizer", "lr_scheduler", "training_dataloader")
_MAX_OBJECTS = 20_000
_MAX_ITEMS = 256
_MAX_DEPTH = 8


@dataclass(slots=True)
class LoopObjects:
    """The objects that a loop can reach, by paths that are the same in every process.

    Attributes:
        variables: The variables of its frame that it or later code may read.
        optimizers: The outermost ones, apart from the wrappers of frameworks.
        models: The modules that have the optimizers' parameters, without their wrappers.
        others: Schedulers, loss scalers, generators and further modules.
        wrappers: The objects of frameworks, DDP wrappers, loaders and samplers. Only their counters are state.
        stages: This rank's stages of a pipeline.
        schedules: The schedules of a pipeline.
        engines: The engines of DeepSpeed that have an optimizer.
        has_own_part: Whether the ranks have agreed that each has state of its own. See `partition`.
        obstacle: Why the loop cannot be resumed, or an empty string.
    """

    variables: dict[str, Any]
    optimizers: list[Optimizer] = field(default_factory=list)
    models: dict[str, nn.Module] = field(default_factory=dict)
    others: dict[str, object] = field(default_factory=dict)
    wrappers: dict[str, Any] = field(default_factory=dict)
    stages: list[Any] = field(default_factory=list)
    schedules: dict[str, Any] = field(default_factory=dict)
    engines: list[ZeroState] = field(default_factory=list)
    has_own_part: bool = False
    obstacle: str = ""

    @property
    @reusable
    def parameters(self) -> list[Tensor]:
        """The parameters of the models, under FSDP2 the sharded ones."""
        return [parameter for model in self.models.values() for parameter in list_sharded_parameters(model).values()]

    @property
    def local_weights(self) -> list[Tensor]:
        """This rank's part of each parameter."""
        weights = list_local_tensors(self.parameters)
        return list(map(get_local_part, weights)) if self.engines else weights

    @property
    def plain_optimizers(self) -> list[Optimizer]:
        """The optimizers that are not inside an engine."""
        return [each for each in self.optimizers if all(each is not engine.optimizer for engine in self.engines)]

    def find_zero(self, model: nn.Module) -> ZeroState | None:
        """Return the engine that keeps master weights for a model."""
        return next((each for each in self.engines if each.has_master_weights and each.engine.module is model), None)

    @property
    def trained_ids(self) -> set[int]:
        """The IDs of the optimizers' parameters."""
        return {id(parameter) for optimizer in self.optimizers for parameter in list_parameters(optimizer)}

    @property
    def external_parameters(self) -> list[Tensor]:
        """The optimizers' parameters that belong to none of the models."""
        known = set(map(id, self.parameters))
        return [p for optimizer in self.plain_optimizers for p in list_parameters(optimizer) if id(p) not in known]

    @property
    def device(self) -> torch.device:
        """The device on which this rank trains."""
        return next((p.device for p in self.parameters if not p.is_cpu), torch.device("cpu"))

    @property
    def is_sharded(self) -> bool:
        """Whether the ranks hold different parts of a model."""
        has_zero = any(each.has_master_weights for each in self.engines)
        return self.has_own_part or has_zero or any(map(is_dtensor, {type(p): p for p in self.parameters}.values()))

    @property
    def can_resize(self) -> bool:
        """Whether each rank has the whole state, so that any number of ranks can load it."""
        return not self.is_sharded and not any(hasattr(each, "consolidate_state_dict") for each in self.optimizers)

    @property
    def is_collective(self) -> bool:
        """Whether the ranks of some process group must train these models together."""
        wrapped = {id(parameter) for wrapper in self.ddp_wrappers for parameter in wrapper.parameters()}
        wrapped |= {id(p) for each in self.engines if each.engine.mp_world_size == 1 for p in each.engine.parameters()}
        return self.is_sharded or all(id(p) in wrapped for each in self.optimizers for p in list_parameters(each))

    @property
    def ddp_wrappers(self) -> list[DistributedDataParallel]:
        """The DDP wrappers."""
        return [value for value in self.wrappers.values() if isinstance(value, DistributedDataParallel)]

    def needs_all_ranks(self, world_size: int) -> bool:
        """Return whether all ranks must enter the loop. A rank outside a subgroup may only evaluate or make data."""
        parameters: list[Any] = self.parameters
        sizes = [wrapper.process_group.size() for wrapper in self.ddp_wrappers]
        sizes += [parameter.device_mesh.size() for parameter in parameters if is_dtensor(parameter)]
        return self.is_collective and max(sizes, default=world_size) == world_size

    def build_roots(
        self,
        frame: FrameType,
        namespace: object,
        is_restored: Callable[[object], bool],
        get_live: Callable[[], Mapping[str, object]] = dict,
        assigned: Collection[str] = (),
    ) -> StateRoots:
        """Return the roots, given the loop's frame, the variables of all frames, and the names that it assigns."""
        # An iterator has a cursor instead, and its workers must end when the program replaces it. But the script can
        # advance an iterator of its own through any method, which no cursor sees.
        variables = {
            name: value
            for name, value in self.variables.items()
            if not isinstance(value, Iterator)
            or ((classify_type(type(value)) is Kind.OBJECT or holders.is_copyable(value)) and name not in assigned)
        }
        self.variables = variables
        objects: dict[str, object] = {"variables": namespace}
        if "self" in self.variables:  # A root is entered whichever library it belongs to.
            objects["self"] = self.variables["self"]
        objects[frame.f_code.co_name.replace("<module>", "__main__")] = SimpleNamespace(**variables)
        objects["the loop's function"] = _as_function(frame)
        roots = replace(self.add_roots(objects), is_restored=is_restored, get_live=get_live)
        return replace(roots, is_carried=vars(namespace).__contains__)

    def add_roots(self, given: Mapping[str, object]) -> StateRoots:
        """Return the roots, which are the given objects and the objects that the search has found."""
        objects = dict(given)
        objects |= self.others | {"the counters of the wrappers": _Counters(self.wrappers)}
        objects["the persistent workers"] = _follow_workers(self.wrappers)
        objects |= {f"the loss of {path}": pipelining.get_loss_function(x) for path, x in self.schedules.items()}
        objects |= {f"the counters of engine {index}": each.counters for index, each in enumerate(self.engines)}
        return StateRoots(
            models=self.models,
            objects=objects,
            get_optimizers=lambda: self.optimizers,
            get_wrappers=lambda: self.ddp_wrappers,
            get_partitions=lambda model: zero.list_partitions() if (zero := self.find_zero(model)) else None,
            excluded={
                # A model keeps its saved name, which may be the name of its wrapper now.
                f"the wrapper of {path}" if path in self.models else path: value
                for path, value in self.wrappers.items()
                if not isinstance(value, Sampler)
            },
            is_sharded=self.is_sharded,
            finds_optimizers=True,
        )


def find_objects(frame: FrameType) -> LoopObjects:
    """Search from a frame that is about to start a loop."""
    variables = read_frame(frame, list_live_names(frame))
    variables = {name: value for name, value in variables.items() if not isinstance(value, types.ModuleType)}
    found = search_objects(variables, variables | dict(list_outer_variables(frame)))
    if found.optimizers and _uses_join(frame.f_code.co_filename):
        found.obstacle = "the ranks may make different numbers of steps under DDP's join()"
    return found


def search_objects(variables: dict[str, Any], starts: Mapping[str, Any]) -> LoopObjects:
    """Search from some objects, given the value for `LoopObjects.variables`."""
    found = LoopObjects(variables)
    modules = {}
    for path, value in _walk(starts):
        kind = type(value)
        names = {base.__name__ for base in kind.__mro__}
        found.obstacle = found.obstacle or next((text for name, text in _UNSUPPORTED.items() if name in names), "")
        if _is_wrapper(value):
            found.wrappers[path] = value
        elif issubclass(kind, Optimizer):
            found.optimizers.append(value)
        elif issubclass(kind, nn.Module):
            modules[path] = value
        elif pipelining.is_stage(value):
            found.stages.append(value)
        elif pipelining.is_schedule(value):
            found.schedules[path] = value
        elif issubclass(kind, LRScheduler | torch.amp.GradScaler) or classify_type(kind) is Kind.GENERATOR:
            found.others[path] = value
    found.optimizers = found.optimizers or _find_hook_optimizers(modules.values())
    inner = {id(child) for o in found.optimizers for _, child in _walk(vars(o), max_depth=1) if child is not o}
    found.optimizers = [optimizer for optimizer in found.optimizers if id(optimizer) not in inner]
    _add_engines(found)
    _divide_modules(found, modules)
    _remove_torchscript_aliases(found)
    if any(each.engine.module not in found.models.values() for each in found.engines):
        found.obstacle = "the module of the DeepSpeed engine contains a wrapper or is part of another model"
    return found


def list_outer_variables(frame: FrameType) -> Iterator[tuple[str, Any]]:
    """Return the variables of modules that a frame's code names."""
    is_module = frame.f_code.co_name == "<module>"
    return _list_module_variables(frame.f_code, frame.f_globals) if is_module else _list_children(_as_function(frame))


def list_parameters(optimizer: Optimizer) -> Iterator[Tensor]:
    """Yield the parameters of an optimizer or of its wrapper."""
    return (parameter for group in getattr(optimizer, "param_groups", ()) for parameter in group["params"])


def list_master_weights(parameters: Collection[Tensor], updated: Collection[Tensor]) -> list[Tensor]:
    """Return the updated tensors that stand for parameters: views of their memory, and copies that they refer to."""
    if not updated:
        return []
    held = [value for parameter in parameters for value in (parameter, *vars(parameter).values())]
    storages = {value.untyped_storage() for value in filter(is_ordinary, held)}
    return [tensor for tensor in filter(is_ordinary, updated) if tensor.untyped_storage() in storages]


def unwrap_stage(stage: Any) -> nn.Module:
    """Return the module of a pipeline stage, without the wrappers of DDP and `torch.compile`."""
    module: nn.Module = next((each for each in stage.submod.modules() if not _is_wrapper(each)), stage.submod)
    return module


def _add_engines(found: LoopObjects) -> None:
    for engine in [each for each in found.wrappers.values() if is_engine(each) and each.basic_optimizer is not None]:
        found.obstacle = found.obstacle or find_obstacle(engine)
        found.engines += [] if found.obstacle else [ZeroState(engine)]


def _find_hook_optimizers(modules: Iterable[nn.Module]) -> list[Optimizer]:
    """Return the optimizers that step in the backward pass, to which only the parameters and their hooks refer."""
    parameters = [parameter for module in modules for parameter in module.parameters()]
    held = [item for parameter in parameters for item in (*list_gradient_hooks(parameter), *vars(parameter).values())]
    found = _walk({str(index): item for index, item in enumerate(held)}, max_depth=3)
    return [value for _, value in found if issubclass(type(value), Optimizer) and not _is_wrapper(value)]


def _uses_join(path: str) -> bool:
    nodes = ast.walk(ast.parse("".join(linecache.getlines(path))))
    calls = (n.context_expr for n in nodes if isinstance(n, ast.withitem) and isinstance(n.context_expr, ast.Call))
    return any(ast.unparse(call.func).rpartition(".")[2] in ("join", "Join", "join_uneven_inputs") for call in calls)


def _divide_modules(found: LoopObjects, modules: Mapping[str, nn.Module]) -> None:
    # A frozen stage is a part of the model too.
    staged = {id(p) for stage in found.stages for p in list_sharded_parameters(stage.submod).values()}
    trained = found.trained_ids | staged | {id(p) for each in found.engines for p in each.engine.parameters()}
    members = {path: list(module.modules()) for path, module in modules.items()}
    plain = {path: own for path, own in members.items() if not any(map(_is_wrapper, own))}
    if staged:  # A rank may have built the whole model on the meta device, and given memory only to its stages.
        plain = {path: own for path, own in plain.items() if not any(p.is_meta for p in own[0].parameters())}
    whole = {path: own for path, own in members.items() if not staged and _has_wrapped_layers(own, trained)}
    children = {id(child) for own in (plain | whole).values() for child in own[1:]}
    # The tracker stops at wrappers, so the layers behind them are roots too.
    wrapped = {id(child) for own in whole.values() for each in filter(_is_wrapper, own) for child in each.children()}
    updated = [parameter for optimizer in found.plain_optimizers for parameter in list_parameters(optimizer)]
    owned = {id(p) for module in modules.values() for p in list_sharded_parameters(module).values()}
    external = [parameter for parameter in updated if id(parameter) not in owned]
    for path, module in modules.items():
        if id(module) in wrapped and not _is_wrapper(module):
            found.others[path] = module
        elif id(module) not in children and (path in plain or path in whole):
            parameters = list_sharded_parameters(module).values()
            is_trained = not trained.isdisjoint(map(id, parameters)) or list_master_weights(parameters, external)
            (found.models if is_trained else found.others)[path] = module


def _remove_torchscript_aliases(found: LoopObjects) -> None:
    """Count a model once, although its traced or scripted form is another module with the same parameters."""
    for path, model in reversed(list(found.models.items())):
        if isinstance(model, torch.jit.ScriptModule):
            elsewhere = {id(p) for other in found.models.values() if other is not model for p in other.parameters()}
            if elsewhere.issuperset(map(id, model.parameters())):
                found.others[path] = found.models.pop(path)


def _has_wrapped_layers(members: list[nn.Module], trained: set[int]) -> bool:
    """Return whether the first module is one model with compiled or DDP layers, and not a trainer that holds models."""
    module, wrappers = members[0], list(filter(_is_wrapper, members))
    if not wrappers or _is_wrapper(module) or type(module).forward is nn.Module.forward:
        return False
    own = trained.intersection(map(id, list_sharded_parameters(module).values()))
    if not own or any(issubclass(type(value), Optimizer) for value in vars(module).values()):
        return False
    return all(
        _is_compiled(each) or (isinstance(each, DistributedDataParallel) and own - set(map(id, each.parameters())))
        for each in wrappers
    )


def _is_compiled(value: object) -> bool:
    return type(value).__name__ == "OptimizedModule"


def _is_wrapper(value: object) -> bool:
    kind = type(value)
    is_framework = kind.__module__.partition(".")[0] in _WRAPPER_PACKAGES and kind.__name__ != "LightningModule"
    is_framework = is_framework or is_engine(value) or kind.__module__ == "deepspeed.runtime.dataloader"
    return _is_compiled(value) or is_framework or issubclass(kind, DistributedDataParallel | DataLoader | Sampler)


def _walk(starts: Mapping[str, Any], max_depth: int = _MAX_DEPTH) -> Iterator[tuple[str, Any]]:
    queue = deque((path, value, 0) for path, value in starts.items())
    seen = {id(torch.default_generator): None}
    while queue and len(seen) < _MAX_OBJECTS:
        path, value, depth = queue.popleft()
        if (
            type(value) in SCALAR_TYPES
            or id(value) in seen
            or issubclass(type(value), type | types.ModuleType | Tensor)
        ):
            continue
        seen[id(value)] = value
        if classify_type(type(value)) is Kind.VALUE:
            continue
        yield path, value
        with suppress(Exception):  # The script's objects may fail in any way when they are inspected.
            is_function = isinstance(value, types.FunctionType)
            if depth < max_depth:
                for name, child in _list_children(value):
                    queue.append((name if is_function else f"{path}.{name}", child, depth + 1))


def _list_children(value: Any) -> Iterator[tuple[str, Any]]:
    kind = type(value)
    package = kind.__module__.partition(".")[0]
    if issubclass(kind, (*DICTS, list, tuple)):
        items = value.items() if isinstance(value, DICTS) else enumerate(value)
        if len(value) <= _MAX_ITEMS or isinstance(get_first_item(value), Optimizer):
            yield from ((str(key if type(key) is str else index), item) for index, (key, item) in enumerate(items))
    elif isinstance(value, types.MethodType):
        yield from (("self", value.__self__), ("function", value.__func__))
    elif isinstance(value, types.FunctionType):
        yield from _list_function_variables(value)
    elif issubclass(kind, nn.Module):
        names = _ENGINE_MEMBERS if is_engine(value) else vars(value)
        yield from ((name, vars(value).get(name)) for name in names if name not in BASE_ATTRIBUTES)
        if any(map(_is_wrapper, value.modules())):
            yield from value.named_children()
    elif pipelining.is_schedule(value) or pipelining.is_stage(value):
        yield from pipelining.list_members(value).items()
    elif _is_wrapper(value) or package == "types" or classify_type(kind) in (Kind.OBJECT, Kind.FOREIGN):
        skipped = ("state", "param_groups") if issubclass(kind, Optimizer) else ()
        yield from ((n, item) for n, item in vars(value).items() if n not in skipped and not isinstance(item, Dataset))
    if is_script_module(kind.__module__):
        yield from ((name, item) for name, item in list_methods(kind) if isinstance(item, types.FunctionType))


def _list_function_variables(function: types.FunctionType) -> Iterator[tuple[str, Any]]:
    yield "__wrapped__", vars(function).get("__wrapped__")
    if not is_script_module(function.__globals__.get("__name__")):
        return
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with suppress(ValueError):  # The variable is not assigned yet.
            yield name, cell.cell_contents
    codes = [function.__code__]
    for code in codes:
        codes += [constant for constant in code.co_consts if isinstance(constant, types.CodeType)]
        lazy_imports.resolve_globals(code, function.__globals__)
        yield from ((name, function.__globals__[name]) for name in code.co_names if name in function.__globals__)
        yield from _list_module_variables(code, function.__globals__)


def _list_module_variables(code: types.CodeType, variables: dict[str, Any]) -> Iterator[tuple[str, Any]]:
    return (
        (f"{module.__name__}.{name}", vars(module)[name]) for module, name in list_module_variables(code, variables)
    )


def _as_function(frame: FrameType) -> types.FunctionType:
    """Return a function with the frame's code, through which the global variables that it uses are found."""
    code = frame.f_code
    if code.co_name == "<module>":  # Of the functions that it defines, only the ones in live variables count.
        code = code.replace(co_consts=tuple(None if isinstance(c, types.CodeType) else c for c in code.co_consts))
    return types.FunctionType(code, frame.f_globals, closure=tuple(types.CellType() for _ in code.co_freevars))


def _follow_workers(wrappers: Mapping[str, Any]) -> OtherLoaders:
    """Return the state of the loaders' persistent workers between two passes, such as two evaluations."""
    loaders = {id(unwrap_loader(v)): (path, v) for path, v in wrappers.items() if issubclass(type(v), DataLoader)}
    workers = OtherLoaders()
    for path, loader in loaders.values():
        workers.add(path, loader)
    return workers


class _Counters(Adapter):
    """The numbers and public flags that training changes in wrappers, such as the epoch of Accelerate's loader."""

    def __init__(self, wrappers: Mapping[str, Any]) -> None:
        self._tables = {path: vars(value) for path, value in wrappers.items() if hasattr(value, "__dict__")}
        self._initial = self._read_all()
        self._changed: set[tuple[str, str]] = set()

    def _read_all(self) -> dict[tuple[str, str], Any]:
        return {
            (path, name): value
            for path, table in self._tables.items()
            for name, value in table.items()
            if type(value) in (int, float) or (type(value) is bool and not name.startswith("_"))
        }

    @override
    def read(self) -> Any:
        values = self._read_all()
        self._changed.update(key for key, _ in values.items() - self._initial.items())
        return [[*key, values[key]] for key in sorted(self._changed & values.keys())]

    @override
    def write(self, state: Any) -> None:
        values = {key: self._initial[key] for key in self._changed & self._initial.keys()}
        for (path, name), value in (values | {(path, name): value for path, name, value in state}).items():
            self._tables.get(path, {})[name] = value  # A single rank may have no DDP wrapper and no sampler.
