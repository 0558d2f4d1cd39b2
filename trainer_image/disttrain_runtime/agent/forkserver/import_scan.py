"""Reads a script's source to find the installed packages that it will import, without running any of it.

The scan follows imports into the user's own modules, and into scripts that are named in the arguments, as for a wrapper
such as `python -m cProfile train.py`. It needs to be neither complete nor exact: whatever it misses is imported by each
rank, and `preload` notices if a rank would have imported a package differently.
"""

from __future__ import annotations

import ast
import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from importlib.machinery import ModuleSpec, PathFinder
from pathlib import Path

from disttrain_runtime.agent.launching.python_command import PythonCommand
from disttrain_runtime.system.user_code import OWN_PACKAGES, is_installed_file

HEAVY_PACKAGES = frozenset({
    "accelerate", "datasets", "deepspeed", "diffusers", "lightning", "peft", "pytorch_lightning",
    "sentence_transformers", "timm", "torch", "torchaudio", "torchdata", "torchmetrics", "torchvision", "transformers",
    "trl",
})  # fmt: skip
"""The packages that are preloaded even if a function or a branch imports them, which may never run."""
_PATCHING_PACKAGES = frozenset({"comet_ml", "dotenv", "eventlet", "gevent", "unsloth"})
"""Packages that affect the imports that follow them."""
_COMMAND_FUNCTIONS = frozenset({"system", "run", "call", "check_call", "check_output", "Popen", "main"})
_PIP_INSTALL = re.compile(r"\bpip3?\b.*\binstall\b")
_MAX_FILES = 300


@dataclass(frozen=True, slots=True)
class Import:
    """`from module import names`, or `import module` if there are no names."""

    module: str
    names: tuple[str, ...] = ()
    are_attributes: bool = field(default=False, compare=False)
    """Whether the statement is `import module`, and the names are the attributes that the script reads later."""

    @property
    def package(self) -> str:
        """The top-level package."""
        return self.module.partition(".")[0]


@dataclass(frozen=True, slots=True)
class SetVariable:
    """An assignment of a constant to `os.environ`, which the imports after it must see."""

    name: str
    value: str
    overwrites: bool = True


Step = Import | SetVariable


class _EndOfScan(Exception):
    """The script changes the environment or its packages in a way that its source does not tell."""


def scan_program(program: PythonCommand, search_path: Sequence[str]) -> list[Step]:
    """Return the program's imports of installed packages, and its environment changes among them, in order.

    Args:
        program: The command.
        search_path: `sys.path` without the entry for the script's directory.
    """
    scanner = _Scanner(search_path)
    try:
        scanner.scan_command(program)
    except _EndOfScan:
        scanner.deferred.clear()
    steps = list(dict.fromkeys([*scanner.steps, *scanner.deferred]))
    while steps and isinstance(steps[-1], SetVariable):
        steps.pop()
    return steps


class _Scanner:
    def __init__(self, search_path: Sequence[str]) -> None:
        self.steps: list[Step] = []
        self.deferred: list[Step] = []
        """The imports that are conditional or inside functions."""
        self._path = list(search_path)
        self._scanned: set[Path] = set()
        self._user_package = ""
        self._may_defer = True
        """False once a function or a branch has changed the environment, because its imports may depend on that."""

    def scan_command(self, program: PythonCommand) -> None:
        self._path.insert(0, str(Path(program.file).resolve().parent if program.file else Path.cwd()))
        if program.file is not None:
            self._scan_file(Path(program.file), "")
        elif program.module is not None:
            self._user_package = program.module.partition(".")[0]  # It is the user's code even if it is installed.
            self._scan_import(Import(program.module, ("__main__",)), is_certain=True)
        else:
            self._scan_source(program.code or "", "")
        for script in (Path(argument) for argument in program.arguments if argument.endswith(".py")):
            self._path.insert(0, str(script.resolve().parent))
            self._scan_file(script, "")

    def _scan_file(self, path: Path, package: str) -> None:
        if path not in self._scanned and len(self._scanned) < _MAX_FILES:
            self._scanned.add(path)
            try:
                source = path.read_bytes()
            except OSError:
                return
            self._scan_source(source, package)

    def _scan_source(self, source: str | bytes, package: str) -> None:
        try:
            tree = ast.parse(source)
        except (SyntaxError, ValueError, RecursionError):
            return
        attributes = _find_module_attributes(tree)
        for statement, is_certain in _list_statements(tree.body, is_certain=True):
            if isinstance(statement, ast.Import):
                for alias in statement.names:
                    used = attributes.get(alias.asname or alias.name, ())  # A lazy module imports these on first use.
                    self._scan_import(Import(alias.name, used, are_attributes=True), is_certain)
            elif isinstance(statement, ast.ImportFrom):
                parents = package.split(".")[: len(package.split(".")) + 1 - statement.level] if statement.level else []
                module = ".".join(filter(None, [*parents, statement.module]))
                self._scan_import(Import(module, tuple(alias.name for alias in statement.names)), is_certain)
            elif _installs_packages(statement):
                raise _EndOfScan
            elif _changes_environment(statement):
                self._scan_assignment(statement, is_certain)

    def _scan_assignment(self, statement: ast.stmt, is_certain: bool) -> None:
        if is_certain:
            self.steps.append(_parse_assignment(statement))
        else:
            self._may_defer = False

    def _scan_import(self, step: Import, is_certain: bool) -> None:
        is_standard = step.package in sys.stdlib_module_names
        if not step.module or is_standard or (spec := self._find_package(step.package)) is None:
            return
        if step.package == self._user_package or not _is_installed(spec):
            if is_certain:
                self._scan_user_modules(step, spec)
        elif is_certain and step.package in _PATCHING_PACKAGES:
            raise _EndOfScan
        elif is_certain:
            self.steps.append(step)
        elif step.package in HEAVY_PACKAGES and self._may_defer:
            self.deferred.append(step)

    def _find_package(self, name: str) -> ModuleSpec | None:
        """Find a top-level module without importing it. The last finders belong to editable installations."""
        others = (finder.find_spec(name, None) for finder in sys.meta_path if finder is not PathFinder)
        return PathFinder.find_spec(name, self._path) or next(filter(None, others), None)

    def _scan_user_modules(self, step: Import, top_level: ModuleSpec) -> None:
        """Scan each package on the way to the module, the module, and the imported names that are submodules."""
        if not top_level.submodule_search_locations:
            self._scan_file(Path(top_level.origin or ""), "")
            return
        root = Path(next(iter(top_level.submodule_search_locations)))
        parts = step.module.split(".")
        prefixes = [parts[: count + 1] for count in range(len(parts))]
        for names in (*prefixes, *([*parts, name] for name in step.names)):
            path = root.joinpath(*names[1:])
            if path.is_dir():
                self._scan_file(path / "__init__.py", ".".join(names))
            else:
                self._scan_file(path.with_name(f"{path.name}.py"), ".".join(names[:-1]))


def _is_installed(spec: ModuleSpec) -> bool:
    location = spec.origin or next(iter(spec.submodule_search_locations or ()), "")
    return spec.name in OWN_PACKAGES or is_installed_file(location)


def _list_statements(body: Iterable[ast.stmt], *, is_certain: bool) -> Iterator[tuple[ast.stmt, bool]]:
    """Yield the simple statements, each with whether it runs whenever the module does."""
    for statement in body:
        condition = ast.unparse(statement.test) if isinstance(statement, ast.If) else ""
        if condition.endswith("TYPE_CHECKING"):
            continue
        if not isinstance(inner := getattr(statement, "body", None), list):
            yield statement, is_certain
            continue
        always_runs = isinstance(statement, ast.Try | ast.With) or condition == "__name__ == '__main__'"
        yield from _list_statements(inner, is_certain=is_certain and always_runs)
        yield from _list_statements(getattr(statement, "orelse", ()), is_certain=False)


def _find_module_attributes(tree: ast.AST) -> dict[str, tuple[str, ...]]:
    """Map each variable to the attributes that the source reads from it, as in `transformers.Trainer`."""
    found: dict[str, dict[str, None]] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            found.setdefault(node.value.id, {})[node.attr] = None
    return {name: tuple(attributes) for name, attributes in found.items()}


def _is_environ(node: ast.AST) -> bool:
    return ast.unparse(node) in ("os.environ", "environ")


def _changes_environment(statement: ast.stmt) -> bool:
    match statement:
        case ast.Assign(targets=[ast.Subscript(value=target)]) | ast.Delete(targets=[ast.Subscript(value=target)]):
            return _is_environ(target)
        case ast.Expr(value=ast.Call(func=ast.Attribute(value=target, attr=method))):
            return method == "putenv" or (method in ("setdefault", "update", "pop") and _is_environ(target))
        case _:
            return False


def _installs_packages(statement: ast.stmt) -> bool:
    """Return whether a statement runs `pip install`, which may replace a package or add one that another looks for."""
    calls = (node for node in ast.walk(statement) if isinstance(node, ast.Call))
    commands = (
        call for call in calls if getattr(call.func, "attr", getattr(call.func, "id", "")) in _COMMAND_FUNCTIONS
    )
    return any(_PIP_INSTALL.search(ast.unparse(call)) for call in commands)


def _parse_assignment(statement: ast.stmt) -> SetVariable:
    match statement:
        case ast.Assign(targets=[ast.Subscript(slice=ast.Constant(str(name)))], value=ast.Constant(str(value))):
            return SetVariable(name, value)
        case ast.Expr(ast.Call(ast.Attribute(attr="setdefault"), [ast.Constant(str(name)), ast.Constant(str(value))])):
            return SetVariable(name, value, overwrites=False)
        case _:
            raise _EndOfScan
