"""Decides which objects hold training state, and reads and writes their contents one level deep.

Only objects that look like training state are entered. Rolling back the attributes of a network client or of a progress
bar would break it.
"""

from __future__ import annotations

import argparse
import builtins
import datetime
import enum
import functools
import gc
import io
import json
import random
import struct
import sys
import types
from abc import ABC, abstractmethod
from collections import ChainMap, OrderedDict, UserDict, UserList, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import is_dataclass
from decimal import Decimal
from fractions import Fraction
from itertools import islice
from pathlib import Path, PurePath
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, Sampler

from disttrain_runtime.recovery.state.rank_state import from_bytes, to_bytes
from disttrain_runtime.recovery.tracking import classes
from disttrain_runtime.recovery.tracking.classes import get_package, read_attributes
from disttrain_runtime.system.user_code import OWN_PACKAGES, is_user_module

SCALAR_TYPES = frozenset({bool, int, float, str, type(None)})
FROZEN_DICTS: tuple[type[Any], ...] = (builtins.frozendict,) if sys.version_info >= (3, 15) else ()
DICTS: tuple[type[dict[Any, Any]], ...] = (dict, *FROZEN_DICTS)
CONTAINERS: tuple[Any, ...] = (OrderedDict, *DICTS, list, tuple, deque, set, frozenset)
FRAMEWORKS = frozenset({"torch", "transformers", "accelerate", "lightning", "pytorch_lightning", "lightning_fabric"})
SERVICES = frozenset({
    "tqdm", "rich", "loguru", "psutil", "matplotlib", "fsspec", "huggingface_hub", "tokenizers", "datasets", "evaluate",
    "deepspeed", "wandb", "mlflow", "tensorboard", "tensorboardX", "comet_ml", "clearml", "neptune", "optuna",
})  # fmt: skip
"""Packages whose objects report, load or communicate. Each process has its own."""
_PLAIN_OBJECTS = (
    nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, types.SimpleNamespace, argparse.Namespace,
    UserDict, UserList, ChainMap,
)  # fmt: skip
_FUNCTIONS = (types.FunctionType, types.BuiltinFunctionType, types.MethodType, functools.partial)
_MAX_PARTS = 512
_SAMPLED_ITEMS = 8
"""How many objects `list_members` returns, and how many items of each container it looks at."""
_PYTHON_WORDS = struct.Struct("=625I")


class Kind(enum.Enum):
    """How an object takes part in a snapshot."""

    VALUE = enum.auto()
    """Immutable, such as a number."""
    TUPLE = enum.auto()
    """A tuple, a frozenset or a frozendict. Only its items can change."""
    CONTAINER = enum.auto()
    """A dict, a list, a deque or a set."""
    OBJECT = enum.auto()
    """Its attributes are its state."""
    FUNCTION = enum.auto()
    TENSOR = enum.auto()
    ARRAY = enum.auto()
    GENERATOR = enum.auto()
    """A generator of random numbers."""
    ADAPTER = enum.auto()
    ITERATOR = enum.auto()
    """Its position can be neither read nor set."""
    RESOURCE = enum.auto()
    """It belongs to its process, as a file does, or is restored by other means, as a data loader is."""
    FOREIGN = enum.auto()
    """A library's object, such as a simulator. Its attributes are its state, apart from its caches."""


ENTERED = (Kind.TUPLE, Kind.CONTAINER, Kind.OBJECT, Kind.FOREIGN)
"""The kinds of object that consist of the result of `read_children`."""


class Adapter(ABC):
    """State that is read and written through methods."""

    @abstractmethod
    def read(self) -> Any:
        """Return the state, which may refer to live tensors."""

    @abstractmethod
    def write(self, state: Any) -> None:
        """Load a state, which the adapter may keep."""


def classify(value: object) -> Kind:
    """Return the kind of an object. The kind of a library's object depends on its present members."""
    cls: type = type(value)
    kind = classify_type(cls)
    if kind is Kind.FOREIGN:
        try:
            return _classify_by_contents(value)
        except Exception:  # A proxy can raise anything when it is read, and another thread may be changing it.
            return Kind.RESOURCE
    return Kind.FOREIGN if kind is Kind.RESOURCE and is_torch_helper(cls) and _is_flat(value) else kind


def _classify_by_contents(value: object) -> Kind:
    cls: type = type(value)
    own: list[type] = [type(get_first_item(item)) for item in read_attributes(value).values()]
    if any(issubclass(each, Tensor | nn.Module) for each in own):
        return Kind.OBJECT
    if classes.is_service(cls):
        return Kind.RESOURCE
    if any(map(_is_training_data, own)):
        return Kind.FOREIGN
    held: set[type] = set(map(type, list_members(value)))
    # A wrapper may write a log and still lead to a simulator, whereas the state behind a client is not ours to change.
    has_data = random.Random in own or any(map(_is_training_data, held))
    return Kind.RESOURCE if any(map(classes.is_remote if has_data else classes.is_service, held)) else Kind.FOREIGN


def _is_training_data(cls: type) -> bool:
    # Clients use Python's generator too, for their delays and IDs.
    is_numeric = classify_type(cls) in (Kind.TENSOR, Kind.ARRAY, Kind.GENERATOR) and cls is not random.Random
    return is_numeric or issubclass(cls, DataLoader | Dataset)


@functools.cache
def is_torch_helper(cls: type) -> bool:
    """Return whether a class of torch may be as simple as a Sobol engine, unlike a profiler or a device mesh."""
    is_special = any(hasattr(cls, name) for name in ("__enter__", "__del__", "__setstate__"))
    is_plain = bool(cls.__dictoffset__) and not (is_special or classes.is_native(cls) or classes.is_service(cls))
    return get_package(cls) == "torch" and is_plain and _classify_by_base(cls) is None


def _is_flat(value: object) -> bool:
    """Return whether an object holds only data and process groups. With more, it is part of torch's own set-up."""
    held = (type(get_first_item(item)) for item in vars(value).values())
    data = (Kind.VALUE, Kind.TUPLE, Kind.CONTAINER, Kind.TENSOR, Kind.GENERATOR)
    return all(classify_type(cls) in data or cls is torch.distributed.ProcessGroup for cls in held)


def list_items(container: Any) -> Iterator[Any]:
    """Return the items of a container, and those of a dict as pairs. No method of a subclass runs."""
    base = next(each for each in CONTAINERS if issubclass(type(container), each))
    items: Iterable[Any] = base.items(container) if issubclass(base, DICTS) else base.__iter__(container)
    return iter(items)


def list_values(container: Any) -> Iterable[Any]:
    """Return the values of a dict or a frozendict without calling a subclass, and any other container itself."""
    base = next((each for each in DICTS if issubclass(type(container), each)), None)
    return container if base is None else base.values(container)


def read_children(value: Any, max_items: int | None = None) -> dict[Any, Any]:
    """Return the first items of a container by their keys or positions, and all attributes of any other object."""
    if not issubclass(type(value), CONTAINERS):
        return read_attributes(value)
    items = islice(list_items(value), max_items)
    return dict(items if issubclass(type(value), DICTS) else enumerate(items))


def list_members(value: object) -> list[Any]:
    """Return an object and a sample of its members at any depth, nearest first. Modules are not entered."""
    members: list[Any] = [value]
    seen = {id(value)}
    for member in members:
        if classify_type(cls := type(member)) in ENTERED and not issubclass(cls, nn.Module):
            with suppress(Exception):  # A proxy can raise anything when it is read.
                for child in read_children(member, _SAMPLED_ITEMS).values():
                    if type(child) not in SCALAR_TYPES and id(child) not in seen:
                        seen.add(id(child))
                        members.append(child)
        if len(members) >= _MAX_PARTS:
            break
    return members


def is_native_object(value: object) -> bool:
    """Return whether a library's object may keep training state in an extension module."""
    cls: type = type(value)
    return classify_type(cls) is Kind.FOREIGN and classes.is_native(cls) and not classes.is_service(cls)


def is_handle(value: object) -> bool:
    """Return whether a library's object is opened and closed as a file is, and holds no arrays as a simulator does."""
    cls: type = type(value)
    is_closable = classify_type(cls) is Kind.FOREIGN and hasattr(cls, "__exit__") and hasattr(cls, "close")
    return is_closable and not any(_is_training_data(type(member)) for member in list_members(value))


def create_frozen(cls: Any, items: Any) -> Any:
    """Return an object of the kind `TUPLE`, given a dict for a frozendict and otherwise a list."""
    if cls in (*FROZEN_DICTS, torch.Size) or "n_sequence_fields" in vars(cls):  # The latter is a tuple from C code.
        return cls(items)
    return frozenset.__new__(cls, items) if issubclass(cls, frozenset) else tuple.__new__(cls, items)


def get_proxied(value: object) -> Any:
    """Return the mapping behind a `MappingProxyType`, or None for any other object and for a namespace."""
    if type(value) is not types.MappingProxyType:
        return None
    (target,) = gc.get_referents(value)  # A proxy has no other way to its mapping, whose methods may do anything.
    # The dicts of classes and modules must not be refilled.
    is_namespace = type(target) in (dict, *FROZEN_DICTS) and ("__module__" in target or "__spec__" in target)
    return None if is_namespace else target


def is_view_of_data(value: object) -> bool:
    """Return whether an object is a `MappingProxyType` whose mapping may hold training state.

    A mapping that holds only resources, such as the parameters of a signature, does not.
    """
    target = get_proxied(value)
    if type(target) is types.MappingProxyType:
        return is_view_of_data(target)
    if (kind := classify(target)) not in (Kind.CONTAINER, Kind.TUPLE):
        return kind is Kind.OBJECT
    return not target or any(classify(item) is not Kind.RESOURCE for item in list_values(target))


def list_methods(cls: type) -> Iterator[tuple[str, Any]]:
    """Yield the functions, static methods and class methods in the body of a class."""
    for name, member in list(vars(cls).items()):
        # Since Python 3.14, a function computes the annotations. Its closure has the dict of the class itself.
        if isinstance(member, types.FunctionType | staticmethod | classmethod) and not name.startswith("__annotate"):
            yield name, member


def get_first_item(value: Any) -> Any:
    """Return the first value of a dict, a list or a tuple, and any other object itself."""
    if issubclass(type(value), DICTS):
        return next(iter(list_values(value)), None)
    return value[0] if type(value) in (list, tuple) and value else value


_kinds: dict[type, Kind] = {}
_trainer_packages: set[str] = set()


def add_trainer_package(module: str) -> None:
    """Treat the objects of the package that runs the training loop, such as its hooks and meters, as state."""
    if not is_script_module(module) and (package := module.partition(".")[0]) not in _trainer_packages:
        _trainer_packages.add(package)
        _kinds.clear()


def classify_type(cls: type) -> Kind:
    """Return the kind of a class's instances."""
    if cls not in _kinds:
        _kinds[cls] = _classify_by_base(cls) or _classify_by_origin(cls)
    return _kinds[cls]


def _classify_by_base(cls: type) -> Kind | None:
    names = {base.__name__ for base in cls.__mro__}
    if "FullyShardedDataParallel" in names or any(get_package(b) in SERVICES for b in cls.__mro__):
        return Kind.RESOURCE
    if cls in FROZEN_DICTS:  # A subclass is an object with attributes.
        return Kind.TUPLE
    rules: list[tuple[Any, Kind]] = [
        ((int, float, str, bytes, type(None), range, type, enum.Enum, PurePath, torch.dtype, torch.device), Kind.VALUE),
        ((DistributedDataParallel, DataLoader, Dataset, Sampler, io.IOBase, random.SystemRandom), Kind.RESOURCE),
        ((datetime.date, datetime.timedelta, complex, Decimal, Fraction), Kind.VALUE),
        (types.ModuleType, Kind.RESOURCE),
        (Tensor, Kind.TENSOR),
        ((tuple, frozenset), Kind.TUPLE),
        ((dict, list, deque, set), Kind.CONTAINER),
        (_FUNCTIONS, Kind.FUNCTION),
        ((torch.Generator, random.Random), Kind.GENERATOR),
        (Adapter, Kind.ADAPTER),
        (_PLAIN_OBJECTS, Kind.OBJECT),
    ]
    if get_package(cls) == "numpy":
        numpy = sys.modules["numpy"]
        rules += [(numpy.generic, Kind.VALUE), (numpy.memmap, Kind.RESOURCE), (numpy.ndarray, Kind.ARRAY)]
        rules.append((numpy.dtype, Kind.VALUE))
        rules.append(((numpy.random.Generator, numpy.random.RandomState), Kind.GENERATOR))
    return next((kind for bases, kind in rules if issubclass(cls, bases)), None)


def _classify_by_origin(cls: type) -> Kind:
    package = get_package(cls)
    if not isinstance(cls.__module__, str):  # The class of Cython's functions has their descriptor in its place.
        return Kind.RESOURCE
    # Before Python 3.12, `make_dataclass` does not record the module of its caller.
    is_script = is_script_module(cls.__module__) or (package == "types" and is_dataclass(cls))
    if not is_script and issubclass(cls, Iterator):
        return Kind.ITERATOR
    packages = set(map(get_package, cls.__mro__))
    if is_script or packages & _trainer_packages:
        return Kind.RESOURCE if packages & {"threading", "logging", "multiprocessing", "_ctypes"} else Kind.OBJECT
    if cls.__module__.startswith("torch.distributed.algorithms.") and cls.__name__.endswith(("State", "Averager")):
        return Kind.OBJECT  # The state of a communication hook, or the step of local SGD.
    if package in FRAMEWORKS:
        is_state = cls.__name__.endswith("Config") or (package == "torch" and hasattr(cls, "state_dict"))
        return Kind.OBJECT if is_state else Kind.RESOURCE
    if package in OWN_PACKAGES or package in sys.stdlib_module_names or "logging" in packages:
        return Kind.RESOURCE
    return Kind.OBJECT if is_dataclass(cls) or hasattr(cls, "state_dict") else Kind.FOREIGN


@functools.cache
def is_script_module(name: str | None) -> bool:
    """Return whether a module is the user's own code, and not part of Python or of an installed package."""
    package = str(name).partition(".")[0]
    file = getattr(sys.modules.get(str(name)), "__file__", None) or ""
    if not isinstance(name, str) or package in FRAMEWORKS or not is_user_module(name, file):
        return False
    if package == "__main__":
        return True
    if not file:
        return package not in sys.modules  # It was loaded from a path, without being registered.
    depth = name.count(".") + (Path(file).stem == "__init__")
    return not any(map(_has_distributions, Path(file).parents[depth : depth + 1]))


@functools.cache
def _has_distributions(directory: Path) -> bool:
    """Return whether `pip install --target` has installed packages into a directory."""
    return any(directory.glob("*.dist-info"))


def copy_items(container: Any) -> Any:
    """Return the items of a container as a plain dict or list."""
    return dict(container.items()) if isinstance(container, dict) else list(container)


def replace_items(container: Any, items: Any) -> None:
    """Give a container the result of `copy_items`, in place, because other objects may refer to it."""
    container.clear()
    if isinstance(container, dict):
        for key, value in items.items():
            container[key] = value
    elif isinstance(container, set):
        container.update(items)
    else:
        container.extend(items)


def read_generator(generator: Any) -> Any:
    """Return a copy of the state of a generator of Python, NumPy or torch."""
    if isinstance(generator, random.Random):
        return generator.getstate()
    return generator.bit_generator.state if hasattr(generator, "bit_generator") else generator.get_state()


def write_generator(generator: Any, state: Any) -> None:
    """Load the result of `read_generator`."""
    if isinstance(generator, random.Random):
        generator.setstate(state)
    elif hasattr(generator, "bit_generator"):
        generator.bit_generator.state = state
    else:
        generator.set_state(state)


def make_generator(state: Any, device: torch.device | str) -> Any:
    """Return a new generator with a state from `read_generator`. Only a generator of torch uses `device`."""
    generator: Any = random.Random()
    if isinstance(state, Tensor):
        generator = torch.Generator(device)
    elif isinstance(state, dict):
        numpy = sys.modules["numpy"].random
        cls = numpy.RandomState if "has_gauss" in state else numpy.Generator
        generator = cls(getattr(numpy, state["bit_generator"])())
    elif state[0] == "MT19937":
        generator = sys.modules["numpy"].random.RandomState()
    write_generator(generator, state)
    return generator


def encode_generator(generator: Any) -> str:
    """Return the state of a generator as a string that starts with the name of its library."""
    if isinstance(generator, torch.Generator):
        return f"torch {generator.device.type} {to_bytes(read_generator(generator)).hex()}"
    if isinstance(generator, random.Random):
        _, words, variate = read_generator(generator)
        return f"python {json.dumps(variate)} {_PYTHON_WORDS.pack(*words).hex()}"
    state = read_generator(generator) if hasattr(generator, "bit_generator") else generator.get_state(legacy=False)
    return f"numpy {type(generator).__name__} {json.dumps(state, default=lambda array: array.tolist())}"


def decode_generator(encoded: str, generator: Any) -> Any:
    """Load the result of `encode_generator` into a generator, or into a new one if it is None, and return that.

    A generator of another library stays as it is.
    """
    library, detail, data = encoded.split(" ", 2)
    state: Any
    if library == "torch":
        state = from_bytes(bytes.fromhex(data))
    elif library == "python":
        state = 3, _PYTHON_WORDS.unpack(bytes.fromhex(data)), json.loads(detail)
    else:
        state = json.loads(data)
    if generator is None:
        return make_generator(state, detail)
    if encode_generator(generator).startswith(library):
        write_generator(generator, state)
    return generator
