"""Passes the source of the main script and of imported modules through `rewrite`, if it may have a training loop.

This happens only with `spec.recovery.resumeLoops`, and includes installed packages. A rewritten module is never cached,
so `__pycache__` stays valid outside a job.
"""

from __future__ import annotations

import os
import sys
from importlib.machinery import FileFinder, SourceFileLoader
from types import CodeType
from typing import Any

from disttrain_runtime.instrumentation import loop_search
from disttrain_runtime.rank.features import guard
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.system.user_code import is_installed_file

_WORDS = (b"backward(", b"train", b"optim")
_LIBRARIES = frozenset({
    "torch", "torchvision", "torchdata", "transformers", "accelerate", "lightning", "pytorch_lightning",
    "lightning_fabric", "deepspeed", "triton", "numpy", "scipy", "sympy", "pandas", "sklearn", "matplotlib", "datasets",
    "disttrain", "disttrain_api", "disttrain_runtime", "disttrain_contract",
})  # fmt: skip
"""Large packages whose loops either do not train a program's model or belong to another integration."""

source_ids: list[str] = []
"""A digest of each of the program's own files that was rewritten."""
loop_digests: dict[str, str] = {}
"""A digest of the code of each rewritten loop, by its key."""
is_installed = False

_GET_CODE = Patch("importlib.machinery:SourceFileLoader.get_code", feature=Feature.LOOPS, scope=Scope.PROCESS)
_RUN_CODE = Patch("runpy:_run_module_code", feature=Feature.LOOPS, scope=Scope.PROCESS)
_RUN_MAIN = Patch("runpy:_run_module_as_main", feature=Feature.LOOPS, scope=Scope.PROCESS)


def compile_rewritten(source: bytes, path: str) -> CodeType | None:
    """Return the code of a module with its loops and `next` calls rewritten, or None if nothing needs that."""
    has_loop = b"for " in source or b"while " in source
    has_loop = has_loop and any(word in source for word in _WORDS)
    is_own = not is_installed_file(path)
    has_next = is_own and b"next(" in source
    if not has_loop and not has_next:
        return None
    import ast
    import hashlib

    from disttrain_runtime.integrations.loops.source.imports import find_imported_steps
    from disttrain_runtime.integrations.loops.source.rewrite import rewrite_advances, rewrite_loops

    try:
        tree = ast.parse(source, path)
    except (SyntaxError, ValueError):  # Python reports it when it compiles the file.
        return None
    source_id = hashlib.sha256(source).hexdigest()[:12]
    code = None
    with guard(Feature.LOOPS):
        name = path.rpartition("/")[2]
        digests = rewrite_loops(tree, name) if has_loop else {}
        if has_loop and is_own and not digests and (imported := find_imported_steps(path)):
            digests = rewrite_loops(tree, name, imported=imported)
        if digests:
            code = compile(tree, path, "exec", dont_inherit=True)
            source_ids.extend([] if is_installed_file(path) else [source_id])
            loop_digests.update(digests)
        elif has_next and rewrite_advances(tree):
            code = compile(tree, path, "exec", dont_inherit=True)
    return code


def _compile_file(path: str) -> CodeType | None:
    try:
        with open(path, "rb") as file:  # noqa: PTH123 - pathlib is slow to import
            return compile_rewritten(file.read(), path)
    except OSError:
        return None


def install() -> None:
    """Rewrite the modules that are imported or run from now on. Only the first call acts."""
    global is_installed
    if is_installed:
        return
    is_installed = True
    loop_search.compile_script = compile_rewritten
    _GET_CODE.install(_get_rewritten_code)
    _RUN_CODE.install(_run_rewritten)


def _get_rewritten_code(get_code: Handler, loader: SourceFileLoader, name: str) -> Any:
    package = name.partition(".")[0]
    is_library = package in _LIBRARIES or (package in sys.stdlib_module_names and package != "__main__")
    return (None if is_library else _compile_file(loader.path)) or get_code(loader, name)


def _run_rewritten(run_code: Handler, code: CodeType, *args: Any, **kwargs: Any) -> Any:
    is_file = "script_name" in kwargs and code.co_filename.endswith(".py")
    return run_code((_compile_file(code.co_filename) if is_file else None) or code, *args, **kwargs)


def take_over_script() -> None:
    """Run the interpreter's script in its place, if it has such a loop. Call this while the interpreter starts.

    The interpreter compiles its script in C, unless the path has an importer, as a ZIP archive does. It then puts the
    path first on `sys.path` and calls `runpy`. An audit hook could intervene too, but would slow the whole process.
    """
    name = sys.argv[0] if getattr(sys, "argv", None) else ""
    path = name if name.startswith("/") else f"{os.getcwd()}/{name}"  # noqa: PTH109 - the interpreter's own spelling
    if not os.path.isfile(path) or (code := _compile_file(path)) is None:  # noqa: PTH113 - as above
        return

    def run(*_: object) -> None:
        replacement.undo()
        del sys.path[0]
        sys.path_importer_cache.pop(path, None)
        if not getattr(sys.flags, "safe_path", sys.flags.isolated):
            sys.path.insert(0, os.path.dirname(os.path.realpath(path)))  # noqa: PTH120 - as above
        namespace = vars(sys.modules["__main__"])
        namespace.update(__file__=path, __cached__=None, __loader__=SourceFileLoader("__main__", path))
        try:
            exec(code, namespace)  # noqa: S102
        except Exception as error:
            error.with_traceback(error.__traceback__ and error.__traceback__.tb_next)
            raise

    replacement = _RUN_MAIN.replace(lambda _: run)
    sys.path_importer_cache[path] = FileFinder(path)
