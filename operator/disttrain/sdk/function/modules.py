"""Finds the user's own modules among those that a script imports. Installed packages must come from the image."""

from __future__ import annotations

import ast
import importlib.util
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

from disttrain.sdk.errors import BadInput

SDK_PACKAGE = "disttrain"
_OWN_PACKAGES = frozenset({SDK_PACKAGE, "disttrain_contract", "disttrain_operator", "disttrain_runtime"})
_INSTALL_DIRECTORIES = frozenset({"site-packages", "dist-packages"})
_STANDARD_LIBRARY = Path(ast.__file__).parent


def collect_modules(script: str) -> dict[str, bytes]:
    """Return the Python files of the user's modules that a script imports, directly or not, by relative path.

    A package is included as a whole.

    Raises:
        BadInput: The script imports a module that would submit a job in a worker.
    """
    files: dict[str, bytes] = {}
    pending = _list_imports(script)
    seen = set[str]()
    while pending:
        if (module := pending.pop()) in seen:
            continue
        seen.add(module)
        package = module.partition(".")[0]
        if not any(path == f"{package}.py" or path.startswith(f"{package}/") for path in files):
            files |= dict(_read_package(package))
        stem = module.replace(".", "/")
        for path in files.keys() & {f"{stem}.py", f"{stem}/__init__.py"}:
            if _imports_sdk(files[path]):
                raise BadInput(
                    f"the function needs {path}, which imports the disttrain SDK and so cannot be imported in a worker",
                    hint='move that import and the calls of the SDK below `if __name__ == "__main__":`',
                )
            pending |= _list_imports(files[path], path.rpartition("/")[0].replace("/", "."))
    return files


def can_import(module: str) -> bool:
    """Return whether a worker can import a module. It cannot import the program that submits the job."""
    loaded = sys.modules.get(module)
    if loaded is None or module == "__main__" or module.partition(".")[0] == SDK_PACKAGE:
        return False
    file = getattr(loaded, "__file__", None)
    if not isinstance(file, str) or not file.endswith(".py") or not _is_user_module(module, Path(file)):
        return True
    with suppress(OSError):
        return not _imports_sdk(Path(file).read_bytes())
    return False


def _is_user_module(name: str, path: Path) -> bool:
    is_installed = not _INSTALL_DIRECTORIES.isdisjoint(path.parts) or path.is_relative_to(_STANDARD_LIBRARY)
    return not is_installed and name.partition(".")[0] not in _OWN_PACKAGES


def _read_package(name: str) -> Iterator[tuple[str, bytes]]:
    """Yield the Python files of a top-level module or package if it is the user's own, without importing it."""
    try:
        spec = importlib.util.find_spec(name)
    except (ImportError, ValueError):
        return
    if spec is None:
        return
    for root in map(Path, spec.submodule_search_locations or ()):
        for path in sorted(root.rglob("*.py")) if _is_user_module(name, root) else ():
            relative = path.relative_to(root)
            if all(part.isidentifier() for part in relative.with_suffix("").parts) and path.is_file():
                yield f"{name}/{relative.as_posix()}", path.read_bytes()
    origin = Path(spec.origin or "")
    if spec.submodule_search_locations is None and origin.suffix == ".py" and _is_user_module(name, origin):
        yield f"{name}.py", origin.read_bytes()


def _parse(source: str | bytes) -> list[ast.stmt]:
    with suppress(SyntaxError, ValueError):  # Importing it will report the error.
        return ast.parse(source).body
    return []


def _list_imports(source: str | bytes, package: str = "") -> set[str]:
    """Return the modules that the source may import, with their parents."""
    nodes = (node for statement in _parse(source) for node in ast.walk(statement))
    found = [name.split(".") for name in _list_imported_names(nodes, package)]
    return {".".join(parts[:count]) for parts in found for count in range(1, len(parts) + 1)}


def _list_imported_names(nodes: Iterable[ast.AST], package: str = "") -> Iterator[str]:
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            parents = package.split(".")[: package.count(".") + 2 - node.level] if node.level else []
            if module := ".".join(filter(None, [*parents, node.module])):
                yield from (f"{module}.{alias.name}" for alias in node.names)


def _imports_sdk(source: bytes) -> bool:
    """Return whether importing a module always imports the SDK."""
    return any(name.partition(".")[0] == SDK_PACKAGE for name in _list_imported_names(_parse(source)))
