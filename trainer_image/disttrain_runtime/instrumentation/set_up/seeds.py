"""Gives each start of a rank the same random seeds, for as long as its set-up lasts.

This script sets no seed, so after a restart it would train on samples that it had held out:

    train_set, test_set = random_split(data, [0.9, 0.1])
    loader = DataLoader(train_set, shuffle=True)
    for epoch in range(epochs):
        for batch in loader:
            ...

Where Python, NumPy or torch would take a seed from the system, they get one that is derived from a random secret of the
first start. When a later start begins to train, they are seeded from the system after all, so that no noise is used
twice unless the runtime restores the generators together with the weights. `os.urandom` and `secrets` are untouched.
"""

from __future__ import annotations

import hashlib
import importlib
import os
import random
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from disttrain_contract import env
from disttrain_runtime.instrumentation.set_up import record
from disttrain_runtime.rank import training_start
from disttrain_runtime.rank.features import guard, is_enabled
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.rank.training_start import StartKind
from disttrain_runtime.system.patching import Feature, Patch, Scope
from disttrain_runtime.system.user_code import is_user_frame

_MAX_GENERATORS = 1024
"""Further generators of the script are seeded by the system, because each one is held until training begins."""

_SEED = Patch("{random, numpy.random, torch, torch.random}:seed", feature=Feature.SEEDS, scope=Scope.PARENT)
_GENERATORS = Patch("{random:Random.seed, numpy.random:default_rng}", feature=Feature.SEEDS, scope=Scope.PARENT)
_STATE = Patch(
    "{random:getstate, random:setstate, numpy.random:get_state, numpy.random:set_state, torch:get_rng_state, "
    "torch:set_rng_state, torch.random:get_rng_state, torch.random:set_rng_state}",
    feature=Feature.SEEDS,
    scope=Scope.PARENT,
)


def install(command: Sequence[str], *, is_forked: bool) -> None:
    """Seed the generators of a process that is about to run this command."""
    is_agents_child = is_forked or os.environ.get(env.REPORT_PIPE, "").startswith(f"/proc/{os.getppid()}/")
    start = record.current = record.ProgramStart(command, is_agents_child=is_agents_child)
    seeds = SetUpSeeds(start.record.seed, is_repeated=start.is_repeated) if is_enabled(Feature.SEEDS) else None

    when_imported("opacus", lambda _: importlib.import_module(f"{__package__}.private_noise").install())

    def end(kind: StartKind) -> None:
        with guard(Feature.SEEDS):
            if seeds is not None:
                seeds.end(kind)
            if kind is StartKind.OBSERVED:  # This step may be a warm-up.
                training_start.add_listener(end)
            else:
                start.save()  # The record also has the paths of the set-up.

    training_start.add_listener(end)


class SetUpSeeds:
    """Supplies the seeds that the script leaves open, from its creation until `end`."""

    def __init__(self, secret: str, *, is_repeated: bool) -> None:
        self._secret = secret
        self._is_repeated = is_repeated
        self._patches = ExitStack()
        self._pid: int | None = os.getpid()
        """The process whose set-up gets the seeds, or None after `end`. A forked child gets none."""
        self._counts: Counter[str] = Counter()
        self._is_unseeded: dict[str, bool] = {}
        """For each module, whether the script has neither seeded its global generator nor loaded its state."""
        self._torch_seeds: set[int] = set()
        self._generators: list[Any] = []
        for name in ("random", "numpy.random", "torch"):
            when_imported(name, self._attach)

    def end(self, kind: StartKind) -> None:
        """Stop supplying seeds, and keep a later start from training with the random numbers of the first."""
        is_repeated = self._is_repeated and self._pid == os.getpid()
        self._pid = None
        self._patches.close()
        generators, self._generators = self._generators, []
        if not is_repeated:
            return
        if self._is_unseeded.get("torch"):
            # The noise of Opacus must be new even if the script has drawn its seed from another generator.
            is_private = "opacus" in sys.modules and kind is not StartKind.RESTORED
            self._is_unseeded["torch"] = is_private or sys.modules["torch"].initial_seed() in self._torch_seeds
        for name in (name for name, is_unseeded in self._is_unseeded.items() if is_unseeded):
            sys.modules[name].seed()
        if kind is StartKind.RESTORED:
            return
        for generator in generators:
            if isinstance(generator, random.Random):
                generator.seed()
            else:
                generator.bit_generator.state = type(generator.bit_generator)().state
        if not all(self._is_unseeded.values()) and os.environ.get("RANK") == "0":
            sys.stderr.write(
                "disttrain: the random state is left to the script. A seed that its set-up draws at random is the "
                "same as in the first start, unless it comes from os.urandom or secrets\n"
            )

    def _derive(self, purpose: str) -> int:
        self._counts[purpose] += 1
        digest = hashlib.sha256(f"{purpose} {self._counts[purpose]} {self._secret}".encode()).digest()
        return int.from_bytes(digest, "big")

    def _attach(self, module: Any) -> None:
        if self._pid != os.getpid():
            return
        name, keep = module.__name__, self._patches.enter_context
        if name == "torch":
            # `manual_seed` would also load the modules of other devices.
            seed = self._derive_for_torch()
            module.default_generator.manual_seed(seed)
            module.cuda.manual_seed_all(seed)
            for owner in (module, module.random):
                keep(_SEED.install(lambda _: module.manual_seed(self._derive_for_torch()).initial_seed(), owner=owner))
            self._watch_state(name, [module, module.random], "{}_rng_state")
            return
        keep(_SEED.install(partial(self._seed_global, name), owner=module))
        module.seed()
        if name == "random":
            keep(_GENERATORS.install(self._seed_python_generator, owner=module.Random, name="seed"))
        else:
            keep(_GENERATORS.install(self._create_numpy_generator, owner=module, name="default_rng"))
        self._watch_state(name, [module], "{}state" if name == "random" else "{}_state")

    def _derive_for_torch(self) -> int:
        seed = self._derive("torch") % 2**63
        self._torch_seeds.add(seed)
        self._is_unseeded["torch"] = True
        return seed

    def _seed_global(self, name: str, original: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        self._is_unseeded[name] = _has_no_seed(args, kwargs)
        if not self._is_unseeded[name]:
            return original(*args, **kwargs)
        seed = self._derive(name)
        return original(seed if name == "random" else list(seed.to_bytes(32, "big")))

    def _seed_python_generator(self, original: Callable[..., None], generator: Any, *args: Any, **kwargs: Any) -> None:
        self._generators = [other for other in self._generators if other is not generator]
        if not (_has_no_seed(args, kwargs) and self._is_for_script()):
            return original(generator, *args, **kwargs)
        self._generators.append(generator)
        return original(generator, self._derive("Random"))

    def _create_numpy_generator(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        if not (_has_no_seed(args, kwargs) and self._is_for_script()):
            return original(*args, **kwargs)
        self._generators.append(generator := original(self._derive("default_rng")))
        return generator

    def _is_for_script(self) -> bool:
        """Return whether the script creates a generator. Libraries use theirs for names that must be unique."""
        frame: Any = sys._getframe(3)
        while frame.f_globals is vars(random):
            frame = frame.f_back
        return is_user_frame(frame) and len(self._generators) < _MAX_GENERATORS

    def _watch_state(self, name: str, owners: Sequence[Any], pattern: str) -> None:
        """Tell a state that the script loads from one that it only puts back, as `fork_rng` does."""
        get_state = getattr(owners[0], pattern.format("get"))
        seen: dict[int, bool] = {}

        def digest() -> int:
            state = get_state()
            parts = state if isinstance(state, tuple) else [state]
            return hash(repr([part.tolist() if hasattr(part, "tolist") else part for part in parts]))

        def read(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
            seen[digest()] = self._is_unseeded[name]
            return original(*args, **kwargs)

        def write(original: Callable[..., Any], *args: Any, **kwargs: Any) -> None:
            original(*args, **kwargs)
            self._is_unseeded[name] = seen.get(digest(), False)

        if self._is_repeated:
            for owner in owners:
                self._patches.enter_context(_STATE.install(read, owner=owner, name=pattern.format("get")))
                self._patches.enter_context(_STATE.install(write, owner=owner, name=pattern.format("set")))


def _has_no_seed(args: Sequence[Any], kwargs: dict[str, Any]) -> bool:
    return all(value is None for value in (*args, *kwargs.values()))
