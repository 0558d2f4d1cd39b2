"""`Lineage`: what is known about the training that has led to a state. It travels with each snapshot and checkpoint.

A later process, even one of another job, needs it to decide how much going back would cost, how far back the first
complete state lies, and whether the user has edited the program since.
"""

from __future__ import annotations

import ast
import json
import sys
import warnings
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path

import xxhash

from disttrain_contract.decode import build, parse_object
from disttrain_runtime.checkpoint.continuation import Module, Origin
from disttrain_runtime.system.hashing import list_hashes, open_hashes, seal_hashes
from disttrain_runtime.system.user_code import is_runtime_file, is_user_module

_MAX_FILES = 200
"""Keeps the record small if a large library lies beside the script."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Lineage:
    """The history of one training call's state.

    Attributes:
        steps: How many steps have been timed, in all processes.
        seconds: Their duration.
        total_steps: The planned length of the call, or 0 if it is unknown.
        incomplete_step: The step since which the ranks have known that a recovery would lose state, or 0.
        unnamed_loss: Describes a loss that only repeated steps have shown, and that every state of the call has.
        consumes_input: Whether the steps use up their input, so that no repetition gets it again.
        loaded_step: The step of the script's own save that the set-up of the saving process had loaded, or 0.
        samples: The digests of the changed members of datasets in a state of 0.7.0. `Export.digests` has them now.
        world_size: The number of ranks, on which each rank's samples may depend.
        origin: The result of `encode_origin` for the ranks that have saved the state.
    """

    steps: int = 0
    seconds: float = 0.0
    total_steps: int = 0
    incomplete_step: int = 0
    unnamed_loss: str = ""
    consumes_input: bool = False
    loaded_step: int = 0
    samples: Mapping[str, str] = field(default_factory=dict)
    world_size: int = 0
    origin: str = ""

    def encode(self) -> str:
        """Return the text for `StateRecord.lineage`."""
        return json.dumps(asdict(self))

    @classmethod
    def decode(cls, text: str) -> Lineage:
        """Invert `encode`. A state of 0.6.0 or earlier has an empty text, and nothing is known about it."""
        return build(cls, parse_object(text or "{}"))


def encode_origin(origin: Origin) -> str:
    """Return the text for `Lineage.origin`, in which the hashes of the script's strings are keyed."""
    fields = asdict(origin)
    return json.dumps(fields | seal_hashes({name: fields[name] for name in ("settings", "modules")}, origin.job_uid))


def decode_origin(lineage: str, start: Origin) -> Origin | None:
    """Return the origin in an encoded lineage for a comparison with `start`. A state of 0.6.0 or earlier has none."""
    fields = parse_object(lineage or "{}")
    if fields.get("origin"):
        return build(Origin, open_hashes(parse_object(fields["origin"]), list_hashes(asdict(start))))
    if not fields.get("job_uid"):
        return None
    code = fields.get("code", {})
    fields["image"] = code.pop("<image>", "")
    modules = {name: {"contents": digest} for name, digest in code.items()}
    return build(Origin, {**fields, "code_id": fields["job_uid"], "modules": modules, "is_legacy": True})


def describe_user_code() -> dict[str, Module]:
    """Describe each module of `list_user_modules`, by its name."""
    modules = {}
    for name, path in list_user_modules().items():
        with suppress(OSError):
            modules[name] = _describe_module(path)
    return modules


@cache  # The process keeps running the code that it has imported, also if the file is edited.
def _describe_module(path: str) -> Module:
    contents = Path(path).read_bytes()
    syntax = ""
    with suppress(SyntaxError, ValueError, RecursionError), warnings.catch_warnings():  # It may be a compiled module.
        warnings.simplefilter("ignore")
        tree = ast.parse(contents)
        _remove_docstrings(tree.body)
        syntax = xxhash.xxh3_64_hexdigest(ast.dump(tree, annotate_fields=False).encode(errors="replace"))
    return Module(file=Path(path).name, contents=xxhash.xxh3_64_hexdigest(contents), syntax=syntax)


def _remove_docstrings(body: list[ast.stmt]) -> None:
    body[:] = [node for node in body if not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant))]
    for node in body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            _remove_docstrings(node.body)


def list_user_modules() -> dict[str, str]:
    """Return the file of each imported module in the script's folder or the working directory, by its name."""
    try:
        folders = (f"{Path(sys.path[0]).absolute()}/", f"{Path.cwd()}/")
    except OSError:  # The script has removed its working directory.
        return {}
    files = {name: getattr(module, "__dict__", {}).get("__file__") for name, module in list(sys.modules.items())}
    paths = {name: file for name, file in files.items() if isinstance(file, str) and is_user_module(name, file)}
    paths = {name: path for name, path in paths.items() if not is_runtime_file(path)}  # It is `__main__` in a task.
    names = sorted(name for name, path in paths.items() if str(Path(path).absolute()).startswith(folders))
    return {name: paths[name] for name in names[:_MAX_FILES]}
