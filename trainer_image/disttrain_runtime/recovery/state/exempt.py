"""The one table of the objects that may differ between two processes, so that they are neither compared nor carried.

Any other object that training changes must be as it was after a recovery. A row is a regular expression for a package,
a module or a class. It also applies to subclasses, and to the functions of a module.
"""

from __future__ import annotations

import enum
import functools
import gc
import io
import re
import sys
import threading
import types
from pathlib import Path
from typing import Any

from torch import Tensor, nn
from torch.optim import Optimizer
from torch.utils.data import DataLoader, Dataset

from disttrain_runtime.recovery.tracking.tables import is_table_class
from disttrain_runtime.system.user_code import is_user_module


class Exemption(enum.Enum):
    """The reason why an object may differ."""

    OUTPUT = "It only reports, so training does not depend on it."
    LOCK = "It coordinates the threads of its own process, or sets a mode for a block of code."
    CONNECTION = "It stands for something outside the process, to which each process connects itself."
    CACHE = "It keeps what can be computed or read again."
    FRAMEWORK = "It runs the training, and the client of the session restores what matters of it."


_TABLE = {
    Exemption.OUTPUT: (
        "logging", "loguru", "tqdm", "rich", "matplotlib", "_?csv.*[wW]riter", "(torch|.*lightning).*profilers?",
        "(torch.utils.)?tensorboardX?", "wandb", "mlflow", "comet_ml", "clearml", "neptune", ".*lightning.*loggers",
        "builtins.(BaseException|traceback)",
    ),
    Exemption.LOCK: (
        "_thread.(lock|RLock)", "threading(?!.Event)", "concurrent", "multiprocessing(?!.sharedctypes)",
        "contextlib(?!.Abstract|.ContextDecorator)", "torch.(Event|Stream|Future|amp.autocast_mode|autograd.grad_mode)",
    ),
    Exemption.CONNECTION: (
        "_io._IOBase", "tempfile", "_socket", "_ssl", r"http(x\d?)?", "urllib3", "_?asyncio", "subprocess", "sqlite3",
        "psutil", "fsspec", "os._Environ", "numpy.memmap", "torch.*distributed_c10d", "sqlalchemy", "grpc",
        "optuna.storages.(journal|_rdb|_grpc)", "random.SystemRandom",
    ),
    Exemption.CACHE: (
        "functools(._lru_cache_wrapper|$)", "weakref.ReferenceType", "datasets", "evaluate", "triton",
        "re.Match", "builtins.dict_(keys|values|items)", "decimal.Context", "sklearn.neighbors.*Tree",
        "torch.(_dynamo|_ops|storage)", "transformers.core_model_loading", "pybind11.*function_record.*",
    ),
    Exemption.FRAMEWORK: (
        "disttrain_(runtime|contract)", "accelerate", "deepspeed", r"transformers.(trainer|training_args)\w*",
        ".*lightning.*(trainer|loops|plugins|accelerators|strategies|wrappers|fabric.fabric)", "torch.utils.hooks",
        "torch.distributed.(_composable|device_mesh|fsdp|pipelining|tensor)",
    ),
}  # fmt: skip
SUMMARIES = {"tokenizers.Tokenizer": "get_vocab_size"}
"""The classes of which only the result of one method must agree. Each call of a tokenizer sets its padding anew."""
_PATTERNS = {reason: re.compile(rf"({'|'.join(rows)})(\.|$)") for reason, rows in _TABLE.items()}
_MAX_MEMBERS = 512
_MAX_CHILDREN = 64
_NOT_SEARCHED = (type, types.ModuleType, types.FunctionType, nn.Module, Optimizer, Tensor, DataLoader, Dataset)


@functools.cache
def find_exemption_of_name(name: str) -> Exemption | None:
    """Return why the class or the function with a qualified name may differ, or None if it may not."""
    package = name.partition(".")[0]
    file = str(getattr(sys.modules.get(package), "__file__", None))
    if is_user_module(package, file) and file.startswith(str(Path(sys.path[0], package).absolute())):
        return None  # The script has a module of its own with a name such as `datasets` or `evaluate`.
    return next((reason for reason, pattern in _PATTERNS.items() if pattern.match(name)), None)


@functools.cache
def find_exemption(cls: type) -> Exemption | None:
    """Return why the instances of a class may differ, or None if they may not."""
    if issubclass(cls, Tensor | nn.Module | Optimizer):  # They hold the weights, whichever library wraps them.
        return None
    if is_table_class(cls):  # The row `datasets` is for its streams, its builders and the parts of its tables.
        return None
    names = (f"{base.__module__}.{base.__qualname__}" for base in cls.__mro__)
    return next(filter(None, map(find_exemption_of_name, names)), None)


def is_exempt(cls: type) -> bool:
    """Return whether the instances of a class may differ."""
    return find_exemption(cls) is not None


def is_client(value: object) -> bool:
    """Return whether an object leads to a connection, a thread or an open output file.

    The libraries of services are too many for the table. Ask this only about a library's object, and again whenever
    that changes, because it may connect on first use.
    """
    members, seen = [value], {id(value)}
    for member in members:
        cls: Any = type(member)
        if issubclass(cls, io.IOBase):
            if not issubclass(cls, io.StringIO | io.BytesIO) and "r" not in str(getattr(member, "mode", "r")):
                return True
        elif (reason := find_exemption(cls)) is Exemption.CONNECTION or issubclass(cls, threading.Thread):
            return True
        elif reason is None and len(members) < _MAX_MEMBERS and not issubclass(cls, _NOT_SEARCHED):
            found = {id(each): each for each in gc.get_referents(member)[:_MAX_CHILDREN] if id(each) not in seen}
            members += [each for each in found.values() if type(each) not in (bool, int, float, str, type(None))]
            seen.update(found)
    return False
