"""`Materializer`: lets a plan partition the task's own model without a copy of its values.

`reset` gives the model the structure that it was built with, with all tensors on the meta device. The plan partitions
it, and `materialize` allocates this rank's part. The values come last: from a checkpoint, from a pod's memory or,
through `load_initial_values`, from the task's initializers and files. This happens once, unless a checkpoint is
repaired first.

Buffers are small and some are in no checkpoint, so every rank keeps the initial values of all of them.
"""

from __future__ import annotations

import gc
import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, NoReturn

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.optim import Optimizer

from disttrain_runtime.distributed.group import Group
from disttrain_runtime.errors import TaskError
from disttrain_runtime.task import Task
from disttrain_runtime.task.strategies.materialize.initializer import initialize_tensors
from disttrain_runtime.task.strategies.materialize.pretrained import PretrainedTensor, match_pretrained
from disttrain_runtime.task.strategies.materialize.tensors import (
    ModelTensor,
    ModuleStructure,
    list_model_tensors,
    redirect,
)
from disttrain_runtime.task.strategies.parallel.dtensor import allocate_like, copy_from_full
from disttrain_runtime.torch_compat.modules import convert_own_tensors
from disttrain_runtime.torch_compat.sharding import module_state_mapping
from disttrain_runtime.torch_compat.tensors import (
    DisableTorchFunctionSubclass,
    count_storage_users,
    get_gradient_hooks,
    has_storage,
)

logger = logging.getLogger(__name__)


class Materializer:
    """Manages the memory and the initial values of a task's model.

    Attributes:
        task: The task to train. Its optimizer factory may select parameters by the identity that they were built with.
    """

    def __init__(self, task: Task) -> None:
        """Check the task's sources of values, and give the model's buffers theirs.

        Args:
            task: The task, right after the entrypoint has returned it.

        Raises:
            TaskError: A buffer gets no values, or the pretrained files do not fit the model.
        """
        self._model = task.model
        self._initializer = task.initializer
        self.task = replace(task, optimizer=partial(self._build_optimizer, task.optimizer))
        self._tensors = list_model_tensors(task.model)
        self._rng_state = torch.get_rng_state()
        self._snapshot: ModuleStructure | None = None
        self._pretrained: dict[ModelTensor, PretrainedTensor] = {}
        if task.pretrained is not None:
            self._pretrained = match_pretrained(
                task.pretrained, task.model, self._tensors, has_initializer=task.initializer is not None
            )
        unspecified = [tensor for tensor in self._tensors if tensor.is_parameter and tensor not in self._pretrained]
        self._built = [tensor for tensor in unspecified if not tensor.original.is_meta]
        self._uninitialized = {tensor for tensor in unspecified if tensor.original.is_meta}
        frozen = [t.names[0] for t in unspecified if t in self._uninitialized and not t.original.requires_grad]
        if frozen and task.pretrained is None and task.initializer is None:
            logger.warning(
                "%d frozen parameters, such as %r, are initialized instead of loaded, and will never be trained. If "
                "the model is meant to be pretrained, set Task.pretrained.", len(frozen), frozen[0],
            )  # fmt: skip
        self._built_values: dict[ModelTensor, Tensor] = {}
        self._buffers: dict[ModelTensor, tuple[Tensor, Tensor]] = {}
        """The object and the initial values of each buffer."""
        if task.initializer is not None and not any(tensor.original.is_meta for tensor in self._tensors):
            raise TaskError(
                "Task: initializer is for a model on the meta device, but this one has values. Build it inside "
                "`with torch.device('meta')`, or call model.apply(initializer) yourself"
            )
        if needs_values(task):
            _check_no_meta_attributes(task.model)
            self._load_buffers()

    def list_originals(self) -> list[Tensor]:
        """Return the tensors that the model was built with, which stand for their successors once it is partitioned."""
        return [tensor.original for tensor in self._tensors if tensor.is_persistent]

    def materialize_whole_model(self) -> None:
        """Give all tensors their memory and their initial values on the CPU, for a plan that partitions nothing."""
        cpu = torch.device("cpu")
        self.reset()
        self.materialize(self._model.modules(), cpu)
        self.load_initial_values(Group(0, 1, cpu))
        for tensor in self._tensors:
            with DisableTorchFunctionSubclass():
                hooks = get_gradient_hooks(tensor.original)
            parameter: Any = tensor.get_current()
            for hook in (hooks[0] or {}).values():
                parameter.register_hook(hook)
            for hook in (hooks[1] or {}).values():
                parameter.register_post_accumulate_grad_hook(hook)

    def reset(self) -> None:
        """Undo the last partition, and put all tensors on the meta device."""
        if self._snapshot is None:
            self._release_originals()
            self._snapshot = ModuleStructure(self._model.modules())
        self._snapshot.restore()
        for module in self._snapshot.modules:
            module_state_mapping.pop(module, None)  # FSDP refuses a module that it has seen before.
        for tensor in self._tensors:
            meta = tensor.make_meta()
            vars(meta).update({key: value for key, value in vars(tensor.original).items() if not key.startswith("_")})
            tensor.install(meta)

    def materialize(self, modules: Iterable[nn.Module], device: torch.device) -> None:
        """Allocate the tensors that belong directly to these modules. Only buffers get values."""
        modules = set(modules)
        for tensor in self._tensors:
            if not any(module in modules for module, _ in tensor.slots):
                continue
            if tensor.is_parameter:
                meta = tensor.get_current()
                parameter = nn.Parameter(allocate_like(meta, device), meta.requires_grad)
                vars(parameter).update({key: value for key, value in vars(meta).items() if not key.startswith("_")})
                tensor.install(parameter)
            else:
                buffer, values = self._buffers[tensor]
                buffer.data = values.clone()
                tensor.install(buffer.to(device))
        for module in modules:
            if isinstance(module, FSDPModule):
                # This makes FSDP adopt the new parameters.
                convert_own_tensors(module, lambda tensor: tensor)

    @torch.no_grad()
    def load_initial_values(self, group: Group, *, keeps_built_values: bool = False) -> None:
        """Give this rank's tensors the values with which training starts, equal on all ranks. Collective.

        The values that the model was built with are freed one by one, unless `keeps_built_values` is set.

        Raises:
            TaskError: A parameter gets no values.
        """
        built = dict(self._built_values) if keeps_built_values else self._built_values
        for tensor in self._built:
            _distribute(tensor, built.pop(tensor), group)
        for tensor, (_, initial) in self._buffers.items():
            if tensor.is_persistent:
                _distribute(tensor, initial.clone(), group)
        self._load_pretrained(tensor for tensor in self._tensors if tensor.is_parameter)
        if self._uninitialized:
            rng_state = self._rng_state.clone()
            if group.world_size > 1:
                group.broadcast_tensors([rng_state])
            self._initialize(self._uninitialized, rng_state, group)

    def discard_built_values(self) -> None:
        """Free the values that the model was built with, because training continues from a later state."""
        self._built_values = {}

    def _release_originals(self) -> None:
        """Take the values out of the parameters that the task has built, and make them stand for their successors."""
        self._built_values = {tensor: tensor.original.detach() for tensor in self._built}
        for tensor in self._tensors:
            if tensor.is_parameter:  # A parameter that the optimizer omits has been frozen by now.
                tensor.template.requires_grad_(tensor.original.requires_grad)
                redirect(tensor.original, tensor.get_current)
            else:
                self._buffers[tensor] = tensor.get_current(), tensor.get_current().clone()
        for alias, tensor in _find_aliases(self._built_values):
            redirect(alias, partial(_refuse_alias, tensor.names[0]))

    def _load_buffers(self) -> None:
        buffers = [tensor for tensor in self._tensors if not tensor.is_parameter]
        empty = [tensor for tensor in buffers if tensor.original.is_meta]
        for tensor in empty:
            tensor.install(torch.empty_like(tensor.template, device="cpu"))
            redirect(tensor.original, tensor.get_current)
        self._load_pretrained(buffers)
        if wanted := {tensor for tensor in empty if tensor not in self._pretrained}:
            # Another stream of random numbers than the one from which the parameters are drawn.
            generator = torch.Generator().set_state(self._rng_state)
            generator.manual_seed(int(torch.randint(1 << 62, (), generator=generator)))
            self._initialize(wanted, generator.get_state(), Group(0, 1, torch.device("cpu")))

    def _load_pretrained(self, tensors: Iterable[ModelTensor]) -> None:
        for tensor in tensors:
            if tensor in self._pretrained:
                for local in tensor.list_local():
                    copy_from_full(local, self._pretrained[tensor].read())

    def _initialize(self, wanted: Collection[ModelTensor], rng_state: Tensor, group: Group) -> None:
        with self._unpartitioned(), torch.random.fork_rng(devices=[]):
            torch.set_rng_state(rng_state)
            invalid = initialize_tensors(self._model, self._tensors, wanted, self._initializer)
        last = self._tensors.index(invalid[-1]) if invalid else -1
        if (last := group.all_reduce_max([last])[0] if group.world_size > 1 else last) >= 0:
            raise TaskError(
                f"Task: {self._tensors[last].names[0]!r} is on the meta device and gets no values, or values that "
                "depend on another layer's. Set it in a reset_parameters() method of its module or in the task's "
                "initializer, pass the model's safetensors files as pretrained, or create this tensor with "
                "device='cpu'"
            )

    def _build_optimizer(self, factory: Callable[[Iterable[nn.Parameter]], Any], parameters: Iterable[Any]) -> Any:
        """Call the task's factory with the parameters that the model was built with, and then swap them out."""
        if self._snapshot is None:
            return factory(parameters)
        tensors = [tensor for tensor in self._tensors if tensor.is_parameter]
        originals = {id(tensor.get_current()): tensor.original for tensor in tensors}
        successors = {id(tensor.original): tensor.get_current() for tensor in tensors}
        arguments: list[Any] = [originals.get(id(parameter), parameter) for parameter in parameters]
        with self._unpartitioned():
            for tensor in self._tensors:
                tensor.install(tensor.original if tensor.is_parameter else tensor.get_current())
            built = factory(arguments)
        for optimizer in built if isinstance(built, Sequence) else [built]:
            if isinstance(optimizer, Optimizer):
                for group in optimizer.param_groups:
                    group["params"][:] = [successors.get(id(p), p) for p in group["params"]]
                for key in list(optimizer.state):
                    optimizer.state[successors.get(id(key), key)] = optimizer.state.pop(key)
        return built

    @contextmanager
    def _unpartitioned(self) -> Iterator[None]:
        """Give the modules the structure that they were built with, while the tensors keep their current objects."""
        current = ModuleStructure(self._snapshot.modules if self._snapshot else self._model.modules())
        for tensor in self._tensors:
            tensor.pinned = tensor.list_current()
        try:
            if self._snapshot is not None:
                self._snapshot.restore()
            yield
        finally:
            current.restore()
            for tensor in self._tensors:
                tensor.pinned = None


def needs_values(task: Task) -> bool:
    """Return whether the task's model was not built with all the values that training starts from."""
    tensors = (*task.model.parameters(), *task.model.buffers())
    return task.pretrained is not None or task.initializer is not None or any(tensor.is_meta for tensor in tensors)


def _distribute(tensor: ModelTensor, full: Tensor, group: Group) -> None:
    """Give every rank its part of the full values that rank zero has. Collective."""
    if group.world_size > 1:
        group.broadcast_tensors([full])
    for local in tensor.list_local():
        copy_from_full(local, full)


def _find_aliases(values: dict[ModelTensor, Tensor]) -> list[tuple[Tensor, ModelTensor]]:
    """Return other tensors in the memory of parameters, as in a `state_dict()` that a closure has kept."""
    shared = [(tensor, full) for tensor, full in values.items() if full.numel() and count_storage_users(full) > 1]
    spans = [(full.data_ptr(), full.data_ptr() + full.nbytes, tensor) for tensor, full in shared]
    if not spans:
        return []
    own = set(map(id, values.values()))
    candidates = (
        candidate
        for candidate in gc.get_objects()
        if type(candidate) in (Tensor, nn.Parameter) and id(candidate) not in own and has_storage(candidate)
    )
    addresses = [(candidate, candidate.data_ptr()) for candidate in candidates]
    found = {id(c): (c, tensor) for c, address in addresses for first, end, tensor in spans if first <= address < end}
    return list(found.values())


def _refuse_alias(name: str) -> NoReturn:
    raise TaskError(
        f"Task: a hook, callback, loss, metric or schedule uses a view of the model's parameter {name!r} that was "
        "taken before training, but the parameter has since got new memory. Keep the parameter itself, or clone() its "
        "initial values"
    )


def _check_no_meta_attributes(model: nn.Module) -> None:
    for path, module in model.named_modules():
        for key, value in vars(module).items():
            # One that requires gradients is computed from parameters before each forward pass, as by weight_norm.
            if isinstance(value, Tensor) and value.is_meta and not value.requires_grad:
                raise TaskError(
                    f"Task: the model's attribute {f'{path}.{key}'.lstrip('.')!r} is a tensor on the meta device, but "
                    "only parameters and buffers get values. Register it as a buffer, or create it with device='cpu'"
                )
