"""Keeps preloading from changing a script's random numbers.

Some imports use a global generator. For example, `rich.style` draws an ID from Python's. A script that sets a seed and
then imports such a module gets other numbers if the module is already loaded. The server therefore records the numbers
that each module draws, and which modules import it. A rank draws as much when it first imports one of them.

That is exact for `random.random` and `random.getrandbits`. Other draws may consume an amount that depends on the seed.
A package that makes such draws, sets a seed, or uses the generator of NumPy or torch is not preloaded.
"""

from __future__ import annotations

import builtins
import pickle
import random
import sys
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from importlib.machinery import ModuleSpec
from importlib.util import resolve_name
from types import FunctionType, ModuleType
from typing import Any

from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope

_MAX_WORDS = 2000
"""A state of Python's generator that is not reached by drawing this many 32-bit words is taken to be a new seed."""
_STATE_READERS: dict[str, Callable[[Any], object]] = {
    "numpy.random": lambda module: pickle.dumps(module.get_state(legacy=False)),
    "torch": lambda module: module.default_generator.get_state().tolist(),
}
_BOOTSTRAP: Any = sys.modules["_frozen_importlib"]

_IMPORT_STATEMENT = Patch("builtins:__import__", feature=Feature.PRELOADING, scope=Scope.BLOCK)
_IMPORT_CALL = Patch("_frozen_importlib:_gcd_import", feature=Feature.PRELOADING, scope=Scope.BLOCK)
"""`importlib.import_module` calls this function."""
_LOAD = Patch("_frozen_importlib:_load_unlocked", feature=Feature.PRELOADING, scope=Scope.BLOCK)
_SEED = Patch("random:Random.seed", feature=Feature.PRELOADING, scope=Scope.BLOCK)
_DRAWS = Patch("random:_inst.{random, getrandbits}", feature=Feature.PRELOADING, scope=Scope.BLOCK)
"""Only the other methods of the global generator look these up."""


class RandomEffects:
    """The effects of imports on random number generators. The server records them, and each rank replays them."""

    def __init__(self) -> None:
        self._importers: defaultdict[str, set[str]] = defaultdict(set)
        """For each module, the modules whose import leads to its import."""
        self._words: defaultdict[str, int] = defaultdict(int)
        """The 32-bit words that each module has drawn from Python's generator."""
        self._unseeded: list[random.Random] = []
        self._loading = [""]
        self._python_state = random.getstate()
        self._states: dict[str, object] = {}
        self.obstacle = ""
        """An effect of the last recorded import that a rank cannot repeat."""

    @contextmanager
    def record(self) -> Iterator[None]:
        """Record the imports of the block. In the server."""
        load = _BOOTSTRAP._load_unlocked

        def load_module(spec: ModuleSpec) -> Any:
            self._count_draws()
            self.link(self._loading[-1], [spec.name])
            self._loading.append(spec.name)
            try:
                module = load(spec)
                if spec.name in _STATE_READERS:
                    self._states[spec.name] = _STATE_READERS[spec.name](module)
                return module
            finally:
                self._count_draws()
                self._loading.pop()

        def record_seed(seed: Handler, generator: random.Random, a: Any = None, version: int = 2) -> None:
            self._unseeded = [other for other in self._unseeded if other is not generator]
            self._unseeded += [generator] if a is None else []
            seed(generator, a, version)

        def record_draw(draw: Handler, *args: Any) -> Any:
            self.obstacle = "draws random numbers"
            return draw(*args)

        self.obstacle = ""
        self._python_state, self._states = random.getstate(), _read_states()
        with ExitStack() as stack:
            stack.enter_context(_LOAD.replace(lambda _: load_module))
            stack.enter_context(_SEED.apply(record_seed))
            stack.enter_context(_DRAWS.apply_each({"random": record_draw, "getrandbits": record_draw}))
            _watch_imports(stack, lambda names: self.link(self._loading[-1], names))
            yield
        self._count_draws()
        if changed := [name for name, state in _read_states().items() if state != self._states.get(name, state)]:
            self.obstacle = f"uses the random number generator of {changed[0]}"

    def link(self, importer: str, modules: Sequence[str]) -> None:
        """Record that importing a module also imports these."""
        for name in modules:
            self._importers[name].add(importer)

    def _count_draws(self) -> None:
        """Attribute the draws since the last call to the module that is loading."""
        before, self._python_state = self._python_state, random.getstate()
        if before == self._python_state:
            return
        copy = random.Random.__new__(random.Random)
        copy.setstate(before)
        for words in range(1, _MAX_WORDS):
            copy.getrandbits(32)
            if copy.getstate() == self._python_state:
                self._words[self._loading[-1]] += words
                return
        self.obstacle = "seeds Python's random number generator"

    def replay(self) -> None:
        """Give the generators the states of a new process, and repeat each import's draws when it is due. In a rank."""
        # Python seeds its global generator after a fork by itself.
        for generator in self._unseeded:
            generator.seed()
        if (numpy := sys.modules.get("numpy.random")) is not None:
            numpy.seed()
        if (torch := sys.modules.get("torch")) is not None:
            torch.default_generator.seed()
        pending = {name: self._find_importers(name) for name in self._words if name}
        stack = ExitStack()

        def draw(names: Sequence[str]) -> None:
            for name, importers in list(pending.items()):
                if not importers.isdisjoint(names) and pending.pop(name, None) is not None:
                    random.getrandbits(32 * self._words[name])
            if not pending:
                stack.close()

        if pending:
            _watch_imports(stack, draw)

    def _find_importers(self, name: str) -> set[str]:
        """Return a module and all the modules that import it, directly or not."""
        found: set[str] = set()
        latest = {name}
        while latest:
            found |= latest
            latest = {importer for module in latest for importer in self._importers[module]} - found
        return found


def list_imported_modules(module: str, names: Sequence[str] = ()) -> list[str]:
    """Return the modules that `from module import names` has needed: its parents, itself and the named submodules."""
    namespace = getattr(sys.modules.get(module), "__dict__", {})
    modules = [module]
    for name in names:  # A lazy module imports the origin of a name only when that is requested.
        value = namespace.get(name)
        if issubclass(type(value), ModuleType):
            modules.append(f"{module}.{name}")
        elif issubclass(type(value), type | FunctionType):
            modules.append(str(getattr(value, "__module__", "")))
    return [".".join(parts[: i + 1]) for parts in (name.split(".") for name in modules) for i in range(len(parts))]


def _read_states() -> dict[str, object]:
    return {name: read(module) for name, read in _STATE_READERS.items() if (module := sys.modules.get(name))}


def _watch_imports(stack: ExitStack, on_import: Callable[[Sequence[str]], None]) -> None:
    """Pass the modules of each import to `on_import`, also if they were loaded before, until `stack` is closed."""
    run_statement, run_call = builtins.__import__, _BOOTSTRAP._gcd_import

    def report(name: str, package: str | None, level: int, names: Sequence[str] = ()) -> None:
        if package or not level:
            on_import(list_imported_modules(resolve_name("." * level + name, package), names))

    def import_statement(name: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        try:
            module = run_statement(name, globals, locals, fromlist, level)
        except BaseException as error:
            # This frame would otherwise follow every import statement in the script's traceback.
            error.with_traceback(error.__traceback__ and error.__traceback__.tb_next)
            raise
        report(name, globals.get("__package__") if level else None, level, fromlist or ())
        return module

    def import_call(name: str, package: str | None = None, level: int = 0) -> Any:
        module = run_call(name, package, level)
        report(name, package, level)
        return module

    stack.enter_context(_IMPORT_STATEMENT.replace(lambda _: import_statement))
    stack.enter_context(_IMPORT_CALL.replace(lambda _: import_call))
