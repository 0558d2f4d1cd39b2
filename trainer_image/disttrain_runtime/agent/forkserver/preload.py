"""Imports the packages of a script or a task in the fork server, and keeps that from changing how it behaves.

A package that is imported before the fork does not see the rank's environment, and shares whatever it has opened with
all ranks. There are two safeguards:

- The server starts again without a package that starts a thread, keeps a file open, initializes CUDA, fails, or reads
  a variable such as RANK. The few known packages that read the rank are corrected after the fork instead. For packages
  that use random numbers, see `randomness`.
- The server records the variables that each import reads. If they differ when the script reaches that import, or if the
  name now refers to a module of the user, the rank executes its command again, without anything preloaded.
"""

from __future__ import annotations

import builtins
import ctypes
import importlib
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from importlib.machinery import PathFinder
from pathlib import Path
from types import FrameType
from typing import Any, NoReturn

from disttrain_contract import env
from disttrain_runtime import instrumentation
from disttrain_runtime.agent.forkserver.import_scan import Import, SetVariable, Step
from disttrain_runtime.agent.forkserver.randomness import RandomEffects, list_imported_modules
from disttrain_runtime.rank.connection import get_connection
from disttrain_runtime.system import blas_threads, procfs
from disttrain_runtime.system.patching import Feature, Patch, Scope
from disttrain_runtime.torch_compat.lazy import has_default_group

EXCLUDED_VARIABLE = env.PREFIX + "PRELOAD_EXCLUDED"
"""The packages that an earlier attempt of this server could not preload, separated by commas."""
MAX_EXCLUDED = 3
"""With this many, the server gives up on the script's packages, because each attempt delays the first start."""

_COMPANIONS = {
    "transformers.trainer": (
        "transformers.modeling_layers", "transformers.masking_utils", "transformers.models.auto.modeling_auto",
        "transformers.models.auto.tokenization_auto", "torchdata.stateful_dataloader", "deepspeed",
    ),
    "deepspeed": ("deepspeed.runtime.zero.muon.muon_optimizer",),  # Each ZeRO engine imports it, and so the compiler.
    "lightning.pytorch": ("adlfs", "gcsfs", "s3fs"),
    "pytorch_lightning": ("adlfs", "gcsfs", "s3fs"),
}  # fmt: skip
"""Modules that a package imports only when it is used, if they are installed."""
_RANK_READERS = frozenset(
    {"lightning.fabric.utilities.rank_zero", "lightning_fabric.utilities.rank_zero", "torchmetrics.utilities.prints"}
)
"""The modules that store the rank in `rank_zero_only.rank` when they are imported."""
_NVML_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""Makes `torch.cuda.is_available`, which many packages call when they are imported, leave CUDA uninitialized."""
_SERVER_VARIABLES = frozenset({_NVML_CHECK, *blas_threads.SINGLE_THREAD_ENV})
_NATIVE_VARIABLES = (
    "ATEN_CPU_CAPABILITY", "MKL_CBWR", "MKL_NUM_THREADS", "OMP_NUM_THREADS", "PYTORCH_ALLOC_CONF",
    "PYTORCH_CUDA_ALLOC_CONF", "TORCH_CPP_LOG_LEVEL", "TORCH_DISTRIBUTED_DEBUG",
)  # fmt: skip
"""Variables that torch's native libraries read when they are loaded, where Python cannot see it."""
_MAPPING_FILES = ("os", "_collections_abc", "collections.abc")

_ENVIRONMENT = Patch("os:environ.__class__", feature=Feature.PRELOADING, scope=Scope.BLOCK)
_IMPORT = Patch("builtins:__import__", feature=Feature.PRELOADING, scope=Scope.PROCESS)


class UnsafeImportError(Exception):
    """A package must not be imported before a fork, and this process has imported it."""

    def __init__(self, package: str, reason: str) -> None:
        super().__init__(f"{package} is not preloaded, because importing it {reason}")
        self.package = package
        self.reason = reason


@dataclass(slots=True)
class Preloaded:
    """The inputs and the side effects of the server's imports."""

    reads: dict[str, dict[str, str | None]] = field(default_factory=dict)
    """For each top-level package, the variables that its import has read, and their values."""
    dependencies: dict[str, set[str]] = field(default_factory=dict)
    """For each package that the script imports, the top-level packages that were loaded with it."""
    writes: dict[str, str] = field(default_factory=dict)
    """The variables that the packages have set."""
    search_path: tuple[str, ...] = ()
    random_effects: RandomEffects = field(default_factory=RandomEffects)


def run_steps(steps: Sequence[Step], required: Sequence[str]) -> Preloaded:
    """Perform a script's imports, and then import the `required` modules. In the server.

    Raises:
        UnsafeImportError: If one of the script's imports has made the process unfit to be forked.
    """
    excluded = set(filter(None, os.environ.get(EXCLUDED_VARIABLE, "").split(",")))
    result = Preloaded(search_path=tuple(sys.path))
    os.environ[_NVML_CHECK] = "1"
    if len(excluded) < MAX_EXCLUDED:
        for step in steps:
            if isinstance(step, SetVariable):
                if step.name not in _SERVER_VARIABLES and (step.overwrites or step.name not in os.environ):
                    os.environ[step.name] = step.value
            elif step.package not in excluded:
                _import_safely(step, result)
    for name in required:
        with _record_import(name.partition(".")[0], result):
            importlib.import_module(name)
    _import_companions(excluded, result)
    return result


def restart_server(environment: Mapping[str, str], error: UnsafeImportError) -> NoReturn:
    """Replace this server with one that leaves out the unsafe package, because an import cannot be undone."""
    print(error, flush=True)
    excluded = f"{environment.get(EXCLUDED_VARIABLE, '')},{error.package}"
    os.execve(sys.executable, sys.orig_argv, {**environment, EXCLUDED_VARIABLE: excluded})


def _import_companions(excluded: set[str], result: Preloaded) -> None:
    for trigger, names in _COMPANIONS.items():
        if trigger in sys.modules:
            for companion in map(Import, names):
                if excluded.isdisjoint([companion.package, companion.module]):
                    _import_companion(companion, trigger, result)


def _import_companion(companion: Import, trigger: str, result: Preloaded) -> None:
    try:
        _import_safely(companion, result)
    except UnsafeImportError as error:
        if companion.package == trigger:  # The rest of that package is safe.
            raise UnsafeImportError(companion.module, error.reason) from None
        raise


def _import_safely(step: Import, result: Preloaded) -> None:
    files = _list_open_files()
    with _record_import(step.package, result) as rank_readers:
        try:
            module = importlib.import_module(step.module)
            for name in step.names:
                if name != "*" and not hasattr(module, name) and hasattr(module, "__path__"):
                    importlib.import_module(f"{step.module}.{name}")
        except ModuleNotFoundError:
            pass  # The script gets the same error, and may expect it.
        except (Exception, SystemExit) as error:
            raise UnsafeImportError(step.package, f"failed ({error!r})") from None
    _shut_down_nvml()
    if step.are_attributes:  # A rank cannot see their first use, which is when a lazy module imports them.
        result.random_effects.link(step.module, list_imported_modules(step.module, step.names))
    if obstacle := result.random_effects.obstacle:
        raise UnsafeImportError(step.package, obstacle)
    if unknown := sorted(rank_readers.keys() - _RANK_READERS):
        raise UnsafeImportError(step.package, f"reads {rank_readers[unknown[0]]} (in {unknown[0]})")
    if threads := procfs.list_unsafe_threads():
        raise UnsafeImportError(step.package, f"starts threads ({', '.join(threads)})")
    if opened := sorted(_list_open_files() - files):
        raise UnsafeImportError(step.package, f"opens {opened[0]}")


@contextmanager
def _record_import(package: str, result: Preloaded) -> Iterator[dict[str, str]]:
    """Add the block's reads and writes to `result`. Yield the modules that read a variable of the rank."""
    reads: dict[str, str | None] = {}
    rank_readers: dict[str, str] = {}
    before = dict(os.environ)
    loaded = set(sys.modules)
    original = type(os.environ)

    class RecordingEnvironment(original):  # type: ignore[misc,valid-type]
        def __getitem__(self, name: str) -> Any:
            reader = _find_reader(sys._getframe(1))
            if name in env.RESERVED and reader is not None:
                if not reader.startswith("torch."):  # torch is always preloaded, and uses the rank only in log lines.
                    rank_readers[reader] = name
            elif reader is not None and name not in _SERVER_VARIABLES and not name.startswith(env.PREFIX):
                reads.setdefault(name, before.get(name))
            return super().__getitem__(name)

    with _ENVIRONMENT.replace(lambda _: RecordingEnvironment), result.random_effects.record():
        yield rank_readers
    result.writes |= {name: value for name, value in os.environ.items() if before.get(name) != value}
    added = sys.modules.keys() - loaded
    if "torch" in added:
        reads |= {name: before.get(name) for name in _NATIVE_VARIABLES}
    packages = {package, *(name for name in added if "." not in name)} - sys.stdlib_module_names
    result.dependencies.setdefault(package, set()).update(packages)
    for name in packages:
        result.reads[name] = reads | result.reads.get(name, {})


def _find_reader(frame: FrameType | None) -> str | None:
    """Return the module that reads a variable, or None if the whole environment is being copied."""
    while frame is not None and frame.f_globals.get("__name__") in _MAPPING_FILES:
        if frame.f_code.co_name in ("copy", "__iter__"):
            return None
        frame = frame.f_back
    return str(frame.f_globals.get("__name__")) if frame is not None else None


def _list_open_files() -> set[str]:
    """Return the files that the process has open, except for the devices that processes can share."""
    return set(procfs.list_open_files().values()) - {os.devnull, "/dev/random", "/dev/urandom"}


def _shut_down_nvml() -> None:
    """Close the GPU devices that torch's NVML check leaves open. The library counts its initializations."""
    with suppress(OSError):
        library = ctypes.CDLL("libnvidia-ml.so.1", mode=os.RTLD_NOLOAD)
        for _ in range(1000):
            if library.nvmlShutdown() != 0:
                break


def adopt_in_rank(preloaded: Preloaded) -> None:
    """Give a forked rank the state that it would have if it had imported the packages itself."""
    os.environ.update(preloaded.writes)
    for name in _RANK_READERS & sys.modules.keys():
        module = sys.modules[name]
        rank = module._get_rank() if hasattr(module, "_get_rank") else os.environ.get("LOCAL_RANK")
        module.rank_zero_only.rank = int(rank or 0)
    preloaded.random_effects.replay()


def find_conflict(
    preloaded: Preloaded, package: str, environment: Mapping[str, str], path: Sequence[str]
) -> str | None:
    """Return why importing a preloaded package now would give another result, or None if it would not."""
    for name, value in preloaded.reads[package].items():
        if environment.get(name) not in (value, preloaded.writes.get(name, value)):
            return f"the program changes {name} before it imports {package}"
    spec = PathFinder.find_spec(package, [entry for entry in path if entry not in preloaded.search_path])
    if spec is not None and spec.origin not in (None, getattr(sys.modules.get(package), "__file__", None)):
        return f"the program has its own module named {package}"
    return None


def watch_imports(preloaded: Preloaded, on_conflict: Callable[[str], None]) -> None:
    """Check each preloaded package when the script first imports it, until the script begins to train. In a rank."""
    pending = set(preloaded.reads)
    original = builtins.__import__
    pid = os.getpid()

    def check_and_import(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        if _has_started_training() or os.getpid() != pid:
            pending.clear()
            replacement.undo()
        elif level == 0 and (package := name.partition(".")[0]) in pending and _is_new(package, globals, preloaded):
            pending.difference_update({package}, preloaded.dependencies.get(package, ()))
            if (conflict := find_conflict(preloaded, package, os.environ, sys.path)) is not None:
                on_conflict(conflict)
        try:
            return original(name, globals, locals, fromlist, level)
        except BaseException as error:
            # This frame would otherwise follow every import statement in the script's traceback.
            error.with_traceback(error.__traceback__ and error.__traceback__.tb_next)
            raise

    replacement = _IMPORT.replace(lambda _: check_and_import)


def restart_rank(argv: Sequence[str], environment: Mapping[str, str], directory: Path, reason: str) -> None:
    """Replace this rank with a new interpreter that runs the command from its start."""
    tracker = getattr(sys.modules.get("multiprocessing.resource_tracker"), "_resource_tracker", None)
    if tracker is not None and list(procfs.list_descendants(os.getpid())) == [tracker._pid]:  # It has no other client.
        tracker._stop()  # It must unlink the shared memory before the script creates the same names again.
    os.chdir(directory)
    os.execve(sys.executable, list(argv), {**environment, instrumentation.PRELOAD_CONFLICT_VARIABLE: reason})


def _has_started_training() -> bool:
    """Return whether the agent or other ranks depend on this process, so that it can no longer start again."""
    return get_connection() is not None or has_default_group()


def _is_new(package: str, module_globals: Mapping[str, Any] | None, preloaded: Preloaded) -> bool:
    """Return whether an import would load a package: it is a companion, or the importing code was not preloaded."""
    importer = str((module_globals or {}).get("__name__", "")).partition(".")[0]
    is_companion = any(package in names for names in _COMPANIONS.values())
    return (is_companion or importer not in preloaded.reads) and importer != "disttrain_runtime"
