"""Decides which objects hold training state, and reads and writes their contents one level deep.

Only objects that look like training state are entered. Rolling back the attributes of a network client or of a progress
bar would break it.
"""

from __future__ import annotations

import argparse
import datetime
import enum
import functools
import io
import json
import random
import struct
import sys
import types
from abc import ABC, abstractmethod
from collections import UserDict, deque
from collections.abc import Iterator
from dataclasses import is_dataclass
from pathlib import Path, PurePath
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, Dataset, Sampler

from disttrain_runtime.recovery.rank_state import from_bytes, to_bytes

SCALAR_TYPES = frozenset({bool, int, float, str, type(None)})
_OWN_PACKAGES = frozenset({"disttrain_runtime", "disttrain_contract"})
_FRAMEWORKS = frozenset({"torch", "transformers", "accelerate", "lightning", "pytorch_lightning", "lightning_fabric"})
_SERVICES = frozenset({
    "tqdm", "rich", "loguru", "psutil", "matplotlib", "fsspec", "huggingface_hub", "tokenizers", "datasets", "evaluate",
    "deepspeed", "wandb", "mlflow", "tensorboard", "tensorboardX", "comet_ml", "clearml", "neptune", "optuna",
})  # fmt: skip
"""Packages whose objects report, load or communicate. Each process has its own."""
_PLAIN_OBJECTS = (
    nn.Module, torch.optim.Optimizer, torch.optim.lr_scheduler.LRScheduler, types.SimpleNamespace, argparse.Namespace,
    UserDict,
)  # fmt: skip
_FUNCTIONS = (types.FunctionType, types.BuiltinFunctionType, types.MethodType, functools.partial)
_PYTHON_WORDS = struct.Struct("=625I")


class Kind(enum.Enum):
    """How an object takes part in a snapshot."""

    VALUE = enum.auto()
    """Immutable, such as a number."""
    TUPLE = enum.auto()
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
    """An object of an unknown library. A change to it is reported, unless training has created it from plain data."""


class Adapter(ABC):
    """State that is read and written through methods."""

    @abstractmethod
    def read(self) -> Any:
        """Return the state, which may refer to live tensors."""

    @abstractmethod
    def write(self, state: Any) -> None:
        """Load a state, which the adapter may keep."""


def classify(value: object) -> Kind:
    """Return the kind of an object. A library's object counts as training state if it holds tensors or modules."""
    kind = classify_type(value_type := type(value))
    if kind is Kind.FOREIGN and value_type.__dictoffset__:
        items = (get_first_item(item) for item in list(vars(value).values()))
        if any(issubclass(type(item), Tensor | nn.Module) for item in items):
            return Kind.OBJECT
    return kind


def classify_attribute(value: object, owner: object) -> Kind:
    """Return the kind of an attribute. A helper that a library keeps in one of its own modules is part of the model."""
    kind = classify(value)
    if kind is Kind.FOREIGN and isinstance(owner, nn.Module):
        return Kind.OBJECT if _get_package(type(value)) in map(_get_package, type(owner).__mro__) else kind
    return kind


def get_first_item(value: Any) -> Any:
    """Return the first value of a dict, a list or a tuple, and any other object itself."""
    if issubclass(type(value), dict):
        return next(iter(dict.values(value)), None)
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
    if "FullyShardedDataParallel" in names or any(_get_package(b) in _SERVICES for b in cls.__mro__):
        return Kind.RESOURCE
    rules: list[tuple[Any, Kind]] = [
        ((int, float, str, bytes, type(None), range, type, enum.Enum, PurePath, torch.dtype, torch.device), Kind.VALUE),
        ((DistributedDataParallel, DataLoader, Dataset, Sampler, io.IOBase, random.SystemRandom), Kind.RESOURCE),
        ((datetime.datetime, datetime.timedelta), Kind.VALUE),
        (Tensor, Kind.TENSOR),
        ((tuple, frozenset), Kind.TUPLE),
        ((dict, list, deque, set), Kind.CONTAINER),
        (_FUNCTIONS, Kind.FUNCTION),
        ((torch.Generator, random.Random), Kind.GENERATOR),
        (Adapter, Kind.ADAPTER),
        (_PLAIN_OBJECTS, Kind.OBJECT),
    ]
    if _get_package(cls) == "numpy":
        numpy = sys.modules["numpy"]
        rules += [(numpy.generic, Kind.VALUE), (numpy.memmap, Kind.RESOURCE), (numpy.ndarray, Kind.ARRAY)]
        rules.append(((numpy.random.Generator, numpy.random.RandomState), Kind.GENERATOR))
    return next((kind for bases, kind in rules if issubclass(cls, bases)), None)


def _classify_by_origin(cls: type) -> Kind:
    package = _get_package(cls)
    is_script = is_script_module(cls.__module__)
    if not is_script and issubclass(cls, Iterator):
        return Kind.ITERATOR
    packages = set(map(_get_package, cls.__mro__))
    if is_script or packages & _trainer_packages:
        return Kind.RESOURCE if packages & {"threading", "logging", "multiprocessing"} else Kind.OBJECT
    if package in _FRAMEWORKS:
        is_state = cls.__name__.endswith("Config") or (package == "torch" and hasattr(cls, "state_dict"))
        return Kind.OBJECT if is_state else Kind.RESOURCE
    if package in _OWN_PACKAGES or package in sys.stdlib_module_names:
        return Kind.RESOURCE
    return Kind.OBJECT if is_dataclass(cls) or hasattr(cls, "state_dict") else Kind.FOREIGN


def _get_package(cls: type) -> str:
    return str(cls.__module__).partition(".")[0]


@functools.cache
def is_script_module(name: str | None) -> bool:
    """Return whether a module is the user's own code, and not part of Python or of an installed package."""
    package = str(name).partition(".")[0]
    if package == "__main__":
        return True
    if name is None or package in sys.stdlib_module_names or package in _OWN_PACKAGES | _FRAMEWORKS:
        return False
    file = getattr(sys.modules.get(name), "__file__", None)
    if not file:
        return package not in sys.modules  # It was loaded from a path, without being registered.
    depth = name.count(".") + (Path(file).stem == "__init__")
    return not any(map(_has_installed_packages, Path(file).parents[depth : depth + 1]))


@functools.cache
def _has_installed_packages(directory: Path) -> bool:
    return directory.name in ("site-packages", "dist-packages") or any(directory.glob("*.dist-info"))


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
