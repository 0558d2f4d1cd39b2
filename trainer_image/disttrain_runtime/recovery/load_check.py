"""`LoadCheck`: compares objects with the state that was just loaded into them.

A checkpoint, a transfer and a buddy's copy each deliver exactly the bytes that `state_dict()` returned. The digests of
those bytes can therefore be computed just before the load, and a save does not have to wait for them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from torch import nn
from torch.optim import Optimizer

from disttrain_runtime.serialization.digests import digest_state, find_differences, iterate_leaves, summarize_names
from disttrain_runtime.torch_compat.modules import EXTRA_STATE_SUFFIX


class LoadCheck:
    """What the loads of one rank have failed to restore. `RestoreVerifier` acts on it.

    Attributes:
        weights: The names of the weights and buffers that differ.
        optimizer_state: The same for the state of optimizers, without their hyperparameters.
        not_restored: Other differences from an undisturbed run, as `RecoveryChecks` describes them.
    """

    def __init__(self) -> None:
        self.clear()

    def clear(self) -> None:
        """Forget all differences."""
        self.weights: list[str] = []
        self.optimizer_state: list[str] = []
        self.not_restored: list[str] = []

    @contextmanager
    def compare(self, name: str, target: Any, saved: Any, read: Callable[[], Any] | None = None) -> Iterator[None]:
        """Record how `target` differs from `saved` after the block, which loads that state into it.

        Args:
            name: The object's name in messages.
            target: A module, an optimizer or another object with `state_dict`.
            saved: The state. The block may change it.
            read: Returns the live state in the form of `saved`. The default is `target.state_dict`.
        """
        digests = digest_state({name: saved})
        dtypes = _list_dtypes({name: saved})
        yield
        live = {name: (read or target.state_dict)()}
        live_dtypes = _list_dtypes(live)
        cast = []
        others = []
        for path in find_differences(digests, digest_state(live)):
            # An optimizer casts its state to the dtype of the parameters, as it does in any resumed script.
            if live_dtypes.get(path, dtypes[path]) != dtypes[path]:
                cast.append(path)
            elif isinstance(target, nn.Module) and f".{EXTRA_STATE_SUFFIX}" not in path:
                self.weights.append(path)
            elif isinstance(target, Optimizer) and path.startswith(f"{name}.state."):
                self.optimizer_state.append(path)
            else:
                others.append(path)
        if cast:
            self.not_restored.append(f"the dtype of {summarize_names(cast)}")
        if others:
            self.not_restored.append(summarize_names(others))


def _list_dtypes(state: Any) -> dict[str, object]:
    return {path: getattr(value, "dtype", None) for path, value in iterate_leaves(state)}
