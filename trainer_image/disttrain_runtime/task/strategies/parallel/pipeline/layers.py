"""Discovery of the layers that a pipeline can place on different stages, and interception of the calls to them.

In a *chain*, each layer feeds the next. Any other model keeps its own `forward`, which calls the layers. The code that
it runs between those calls, such as building an attention mask or computing the loss, is called the *outer code*.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import lru_cache, partial
from typing import Any

from torch import nn
from torch.nn.utils.parametrize import ParametrizationList

from disttrain_runtime.task import call_model
from disttrain_runtime.task.strategies.blocks import find_chain
from disttrain_runtime.task.strategies.parallel.shard import persistent_buffers

CallHandler = Callable[[str, Callable[..., Any], tuple[Any, ...], dict[str, Any]], Any]
"""Takes the place of a call to a layer. It gets the layer's name, the original function and the arguments."""
_HANDLER = "_disttrain_call_handler"


@dataclass(frozen=True, slots=True)
class Layers:
    """The layers of a model. They are kept by name, so they also describe a copy of the model.

    Attributes:
        names: The layers. For a chain they are in the order of execution, and may repeat.
        is_chain: Whether each layer feeds the next, so that the model's `forward` is not needed.
    """

    names: Sequence[str]
    is_chain: bool

    def run(self, model: nn.Module, inputs: Any, handler: CallHandler) -> Any:
        """Run the model with `handler` in place of each call to a layer, and return the outputs."""
        layers = {name: model.get_submodule(name) for name in self.names}
        if not self.is_chain:
            with _intercept_calls(layers, handler):
                return call_model(model, inputs)
        for name in self.names:
            inputs = call_model(partial(_call_handler, handler, name, layers[name]), inputs)
        return inputs


def find_layers(model: nn.Module, split: Sequence[str] = ()) -> Layers:
    """Return the layers of a model.

    Unless the model is a chain, these are its blocks and the largest modules beside them that have state.

    Args:
        model: The model, which may be on the meta device.
        split: Names of modules at which stages begin. They become layers even if they are inside a block.
    """
    modules = dict(model.named_modules(remove_duplicate=False))
    named = {name for name in split if name in modules}
    chain = find_chain(model)
    if chain is not None and named <= {name for name, _ in chain}:
        return Layers([name for name, _ in chain], is_chain=True)
    lists = _find_block_lists(modules)
    outer = {"", *lists, *(parent for name in (*lists, *named) for parent in _list_parents(name))}
    layers: dict[nn.Module, str] = {}
    for name, module in modules.items():
        if name in outer or name.rpartition(".")[0] not in outer:
            continue
        if isinstance(module, (nn.ModuleList, nn.ModuleDict)):  # It cannot be called.
            outer.add(name)
        elif name in named or any(True for _ in (*module.parameters(), *persistent_buffers(module))):
            layers.setdefault(module, name)
    return Layers(list(layers.values()), is_chain=False)


def _find_block_lists(modules: Mapping[str, nn.Module]) -> list[str]:
    """Return the lists of blocks that the model's own pipeline plan names, or else all outermost lists."""
    lists = [
        name
        for name, module in modules.items()
        if isinstance(module, (nn.ModuleList, nn.Sequential)) and not isinstance(module, ParametrizationList)
    ]
    planned = {
        f"{name}.{entry}" if name else entry
        for name, module in modules.items()
        for entry in vars(module).get("_pp_plan") or ()  # This is where transformers keeps the plan.
    }
    outermost = [name for name in lists if not any(parent in lists for parent in _list_parents(name))]
    return [name for name in lists if name in planned] or outermost


def _list_parents(name: str) -> list[str]:
    parts = name.split(".") if name else []
    return [".".join(parts[:length]) for length in range(len(parts))]


def _call_handler(handler: CallHandler, name: str, layer: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
    return handler(name, layer, args, kwargs)


@contextmanager
def _intercept_calls(layers: Mapping[str, nn.Module], handler: CallHandler) -> Iterator[None]:
    """Send the outer code's calls to the layers to `handler`.

    A hook or a new `forward` would not do, because the handler must also enclose the layer's hooks, and a `__call__`
    with which transformers adds activation checkpointing. Python looks that method up in the class.
    """
    classes = {name: type(layer) for name, layer in layers.items()}
    is_inside_layer = False

    def call(name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Any:
        nonlocal is_inside_layer
        layer = layers[name]
        was_inside_layer = is_inside_layer
        is_inside_layer = True
        _set_class(layer, classes[name])
        try:
            return layer(*args, **kwargs) if was_inside_layer else handler(name, layer, args, kwargs)
        finally:
            is_inside_layer = was_inside_layer
            _set_class(layer, _make_intercepted_class(classes[name]))  # type: ignore[arg-type]

    try:
        for name, layer in layers.items():
            vars(layer)[_HANDLER] = partial(call, name)
            _set_class(layer, _make_intercepted_class(classes[name]))  # type: ignore[arg-type]
        yield
    finally:
        for name, layer in layers.items():
            _set_class(layer, classes[name])
            vars(layer).pop(_HANDLER, None)


def _set_class(layer: nn.Module, cls: type) -> None:
    object.__setattr__(layer, "__class__", cls)


@lru_cache(maxsize=1024)  # FSDP makes a new class for each block.
def _make_intercepted_class(cls: Any) -> type:
    def call(self: nn.Module, /, *args: Any, **kwargs: Any) -> Any:
        return vars(self)[_HANDLER](args, kwargs)

    return type(cls.__name__, (cls,), {"__call__": call, "__module__": cls.__module__})
