"""Builds a `Task` from `spec.entrypoint` and `spec.args`.

The entrypoint is a function whose typed parameters define the job's command-line arguments. Mistakes that only the user
can fix become an `EntrypointError`, so that the job fails once instead of restarting.
"""

from __future__ import annotations

import importlib
import inspect
import io
import sys
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

import docstring_parser  # noqa: F401 - jsonargparse imports it lazily, and the fork server should preload it
import jsonargparse

from disttrain_contract.failures import FailureClass
from disttrain_runtime.errors import EntrypointError, TaskError, classify_failure
from disttrain_runtime.system.wording import choose_wording
from disttrain_runtime.task import Task

Builder = Callable[..., Task]
_LOAD_INTO_META = "copying from a non-meta parameter in the checkpoint to a meta parameter"


def build_task(entrypoint: str, arguments: Sequence[str]) -> Task:
    """Import the entrypoint, call it with the parsed arguments and return its task."""
    builder = load_builder(entrypoint)
    keywords = parse_arguments(entrypoint, builder, arguments)
    with _refuse_load_into_meta_tensors():
        task = builder(**keywords)
    if not isinstance(task, Task):
        raise EntrypointError(
            f"entrypoint {entrypoint!r} returned {type(task).__name__}, not a Task; "
            "end it with `return Task(model=…, train_data=…, …)` (from disttrain_runtime.task import Task)"
        )
    return task


@contextmanager
def _refuse_load_into_meta_tensors() -> Iterator[None]:
    """Raise `TaskError` where torch only warns, because the job would train from random weights instead."""
    warnings.filterwarnings("error", f".*{_LOAD_INTO_META}", UserWarning)
    try:
        yield
    except UserWarning as warning:
        if _LOAD_INTO_META not in str(warning):
            raise
        raise TaskError(
            "Task: the entrypoint loads weights or an adapter into a model on the meta device, which discards them. "
            "Pass the model's safetensors files as Task.pretrained, or build the model on the CPU"
        ) from warning
    finally:  # `catch_warnings` would also undo the filters that the entrypoint has set.
        warnings.filterwarnings("default", f".*{_LOAD_INTO_META}", UserWarning)


def load_builder(entrypoint: str) -> Builder:
    """Import and return the function that `package.module:function` names."""
    module_name, separator, attribute = entrypoint.partition(":")
    if not (module_name and separator and attribute):
        raise EntrypointError(f"entrypoint {entrypoint!r} must read `package.module:function`")
    try:
        target: Any = importlib.import_module(module_name)
        for name in attribute.split("."):
            target = getattr(target, name)
    except ModuleNotFoundError as error:
        raise EntrypointError(_describe_missing_module(entrypoint, module_name, error)) from None
    except AttributeError as error:
        raise EntrypointError(f"entrypoint {entrypoint!r}: {error}; {_list_functions(module_name)}") from None
    except Exception as error:  # Importing runs arbitrary code.
        if classify_failure(error).failure_class is not FailureClass.CODE:
            raise  # An outage or a lack of disk or memory may pass, so the job can be retried.
        raise EntrypointError(
            f"entrypoint {entrypoint!r}: importing {module_name} raised {_describe_error(error)}"
        ) from error
    if not callable(target):
        raise EntrypointError(
            f"entrypoint {entrypoint!r} is a {type(target).__name__}; it must be a function that returns a Task"
        )
    builder: Builder = target
    return builder


def parse_arguments(entrypoint: str, builder: Builder, arguments: Sequence[str]) -> dict[str, Any]:
    """Parse the job's arguments into keyword arguments, using the types in the builder's signature."""
    parser = jsonargparse.ArgumentParser(prog=entrypoint, exit_on_error=False, description=inspect.getdoc(builder))
    output = io.StringIO()
    try:
        parser.add_function_arguments(builder, fail_untyped=True, sub_configs=True)
        with redirect_stdout(output), redirect_stderr(output):
            parsed = parser.parse_args([_normalize_option(a) for a in arguments])
        # The image's own jsonargparse takes precedence over the bundled one, and may be older than 4.49.
        instantiate = getattr(parser, "instantiate", None) or parser.instantiate_classes
        keywords: dict[str, Any] = instantiate(parsed).as_dict()
    except SystemExit:
        sys.stdout.write(output.getvalue())
        raise EntrypointError(f"entrypoint {entrypoint!r}: --help was asked for, so nothing was trained") from None
    except (jsonargparse.ArgumentError, ValueError, TypeError) as error:
        usage = " ".join(parser.format_usage().split())
        raise EntrypointError(
            f"entrypoint {entrypoint!r}: bad arguments: {' '.join(str(error).split())} ({usage})"
        ) from None
    return keywords


def _normalize_option(argument: str) -> str:
    """Accept `--batch-size=8` for `--batch_size=8`."""
    name, equals, value = argument.partition("=")
    return name.replace("-", "_").replace("__", "--", 1) + equals + value if name.startswith("--") else argument


def _describe_missing_module(entrypoint: str, module_name: str, error: ModuleNotFoundError) -> str:
    missing = error.name or module_name
    place = choose_wording(cluster=" in the image", local="")
    if module_name == missing or module_name.startswith(missing + "."):
        return (
            f"entrypoint {entrypoint!r}: there is no module {missing!r}; "
            f"put its folder on PYTHONPATH{place} (now looking from {Path.cwd()})"
        )
    return f"entrypoint {entrypoint!r}: {module_name} needs module {missing!r}, which is not installed{place}"


def _list_functions(module_name: str) -> str:
    module = importlib.import_module(module_name)
    functions = [n for n, v in vars(module).items() if inspect.isfunction(v) and v.__module__ == module.__name__]
    return f"functions in it: {', '.join(functions) or 'none'}"


def _describe_error(error: BaseException) -> str:
    return f"{type(error).__name__}: {str(error).strip()}"
