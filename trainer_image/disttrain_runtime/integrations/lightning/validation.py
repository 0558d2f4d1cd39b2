"""Lets the persistent workers and the generators of the validation loaders continue in a new process."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from typing_extensions import override

from disttrain_runtime.rank.checks import RecoveryChecks
from disttrain_runtime.recovery.data.passes import OtherLoaders, find_generators, list_nested_loaders


def list_loaders(*loops: Any) -> list[Any]:
    """Return the loaders whose workers Lightning starts in these loops, and stops at the end of `fit`."""
    combined = [loop._combined_loader for loop in loops]
    return [loader for each in combined if each is not None for loader in each.flattened]


class ValidationLoaders(OtherLoaders):
    """The state of the loaders after the last validation. A new process may create them long after the restore."""

    def __init__(self, trainer: Any) -> None:
        super().__init__(lambda: list_loaders(trainer.fit_loop))  # The sanity check precedes their set-up.
        self._trainer = trainer
        self._has_state = True
        """False after the sanity check, which ends its pass early and which each new process repeats."""
        self._first_states: dict[str, bytes] = {}
        """The state of each generator when its loader was first set up."""
        self._pending_generators: dict[str, bytes] = {}

    def setup_data(self, setup_data: Callable[[], None]) -> None:
        """Call this method of the validation loop, and follow the loaders that it provides."""
        trainer = self._trainer
        loop = trainer.fit_loop.epoch_loop.val_loop
        if 0 < trainer.reload_dataloaders_every_n_epochs <= trainer.current_epoch - loop._last_val_dl_reload_epoch:
            self._pending, self._pending_generators = {}, {}  # Their loaders are being replaced.
        setup_data()
        self._has_state = not trainer.sanity_checking
        for name, loader in self._find_loaders().items():
            self.add(name, loader)
        for name, generator in self._find_generators().items():
            saved, live = self._pending_generators.pop(name, None), _read_generator(generator)
            # A generator that has advanced without its loader has another owner, with which it was restored.
            if self._first_states.setdefault(name, live) == live and saved:
                _write_generator(generator, saved)

    def _find_loaders(self) -> dict[str, Any]:
        loop = self._trainer.fit_loop
        training = set(map(id, list_loaders(loop)))
        return {
            f"trainer.val_dataloaders[{index}]": next(iter(list_nested_loaders(loader)), loader)
            for index, loader in enumerate(list_loaders(loop.epoch_loop.val_loop))
            if id(loader) not in training
        }

    def _find_generators(self) -> dict[str, Any]:
        training = {str(index): loader for index, loader in enumerate(list_loaders(self._trainer.fit_loop))}
        shared = set(map(id, find_generators(training).values()))
        return {name: each for name, each in find_generators(self._find_loaders()).items() if id(each) not in shared}

    @override
    def release(self) -> None:
        super().release()
        self._has_state = False

    @override
    def report_unknown(self, checks: RecoveryChecks) -> None:
        super().report_unknown(checks)
        if self._trainer.reload_dataloaders_every_n_epochs and (self._pending or self._pending_generators):
            checks.add_unchecked("the random state of the validation loaders, if a reload returns the same ones")

    @override
    def read(self) -> Any:
        if not self._has_state:
            return []
        live = {name: _read_generator(generator) for name, generator in self._find_generators().items()}
        states = sorted((self._pending_generators | live).items())
        # An unused generator is left out, because only some processes may have created its loader.
        first = self._first_states
        return [super().read(), [[name, first[name], now] for name, now in states if first.get(name, now) != now]]

    @override
    def write(self, state: Any) -> None:
        self._has_state = bool(state)
        if not state:
            return
        workers, generators = state
        for name in self._find_loaders().keys() & self._workers.keys():
            self._workers[name].reset()
        super().write(workers)
        self._first_states |= {name: first for name, first, _ in generators}
        self._pending_generators = {name: now for name, _, now in generators}
        for name, generator in self._find_generators().items():
            if name in self._pending_generators:
                _write_generator(generator, self._pending_generators.pop(name))
            else:  # Its other owner may restore it to any state.
                self._first_states.pop(name, None)


def _read_generator(generator: torch.Generator) -> bytes:
    return bytes(generator.get_state().tolist())


def _write_generator(generator: torch.Generator, state: bytes) -> None:
    generator.set_state(torch.frombuffer(bytearray(state), dtype=torch.uint8))
