"""Calls the runtime's listeners around the step of every optimizer, from one pair of global hooks.

The order does not depend on when a listener was added. One call of `optimizer.step` runs:

1. The listeners of `BeforeUpdate`, in the order of its members.
2. The script's pre-hooks, the update itself, and the script's post-hooks on this optimizer.
3. The listeners of `AfterUpdate`, in the order of its members.
4. The script's global post-hooks.

A global pre-hook that is older than the first listener, as that of a `Task` may be, runs before all of these.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any

from torch.optim import Optimizer
from torch.optim.optimizer import register_optimizer_step_post_hook, register_optimizer_step_pre_hook

from disttrain_runtime.torch_compat.compiler import disable_dynamo


class BeforeUpdate(Enum):
    """The listeners before an update, in their order."""

    VERIFICATION = auto()
    """`disttrain verify` records the weights and the learning rates."""
    OBSERVER = auto()
    """The first update makes the process the rank."""
    LOOP = auto()
    """A script's own loop enters the phase of the update, to which the time of the later listeners belongs."""
    STRATEGY = auto()
    """A script's strategy refuses an optimizer that it cannot support."""
    REPEATS = auto()
    """The record for repeated steps counts the losses so far."""
    SNAPSHOT = auto()
    """The update waits for a background copy. This is last, so that the others run while the copy continues."""


class AfterUpdate(Enum):
    """The listeners after an update, in their order. Those that record a step precede those that end it."""

    VERIFICATION = auto()
    """`disttrain verify` samples the gradients."""
    REPEATS = auto()
    """The record for repeated steps samples the gradients."""
    SNAPSHOT = auto()
    """A background snapshot may continue to check its copy."""
    GROUP_CHECK = auto()
    """The agent learns that this process trains."""
    OBSERVER = auto()
    """The observer counts the update, and ends the step of a script that has no session."""
    LOOP = auto()
    """A script's own loop ends its step."""


UpdateListener = Callable[[Optimizer], None]
_listeners: dict[Enum, list[UpdateListener]] = {position: [] for position in (*BeforeUpdate, *AfterUpdate)}


def add_update_listener(position: BeforeUpdate | AfterUpdate, listener: UpdateListener) -> Callable[[], None]:
    """Call a listener at this position in the step of each optimizer, and return a function that removes it."""
    _register_hooks()
    _listeners[position].append(listener)
    return functools.partial(_listeners[position].remove, listener)


@functools.cache
def _register_hooks() -> None:
    register_optimizer_step_pre_hook(_build_hook([_listeners[position] for position in BeforeUpdate]))
    handle: Any = register_optimizer_step_post_hook(_build_hook([_listeners[position] for position in AfterUpdate]))
    handle.hooks_dict_ref().move_to_end(handle.id, last=False)


def _build_hook(positions: Sequence[list[UpdateListener]]) -> Callable[..., None]:
    def notify_listeners(optimizer: Optimizer, *_: object) -> None:
        for listeners in positions:
            for listener in tuple(listeners):  # A listener may remove itself.
                listener(optimizer)

    # torch.compile would otherwise trace the hooks of a compiled optimizer, and compile again for each step number.
    return disable_dynamo(notify_listeners)
