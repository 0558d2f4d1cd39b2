"""`protect`: the public call that protects any training loop. See docs/scripts.md.

It rewrites no code and reads no variables back into frames. The script names its state and the end of each step.

- `arguments`: checks the objects, and finds the models, the optimizers and the loader among them.
- `call`: the client of `TrainingSession`.
- `loader`: follows the training loader, and lets its next pass continue at the restored batch.
- `usage`: finds the mistakes in the use of `protect` that show only in the first steps.
"""

from __future__ import annotations

import os
import sys
import threading
from contextlib import AbstractContextManager
from types import FrameType, TracebackType

from torch import Tensor

from disttrain_contract import env
from disttrain_contract.compat import StrEnum
from disttrain_runtime.errors import UsageError
from disttrain_runtime.training_calls.protect.arguments import check_arguments, check_loss, is_loader
from disttrain_runtime.training_calls.protect.call import ProtectCall, open_call


def protect(**objects: object) -> LoopSession:
    """Protect the training inside a `with` block. Outside a job, this only checks its arguments and counts the steps.

    Entering the block loads the newest snapshot or checkpoint into the objects, and restores the global random number
    generators. Leaving it without an error saves the result. Both are collectives.

    Example:
        with protect(model=model, optimizer=optimizer, loader=loader) as session:
            for epoch in range(session.epoch, epochs):
                for batch in loader:
                    ...
                    session.end_step(loss)

    Args:
        **objects: The training state, under names of your choice that stay the same in each run. These may be modules,
            optimizers, any objects with `state_dict` and `load_state_dict`, and anything else that `register_state`
            accepts. One of them may be the training loader, which is a `DataLoader` or another iterable object. After a
            recovery, its next pass continues at the batch that follows the restored step.

    Raises:
        UsageError: An object cannot be restored in place, there are several loaders, or no object has weights.
    """
    check_arguments(objects)
    return LoopSession(objects)


class _Phase(StrEnum):
    CREATED = "before"
    OPEN = "inside"
    CLOSED = "after"


_open_sessions: set[int] = set()
"""The IDs of the processes that are inside a block. A forked child is not."""


class LoopSession(AbstractContextManager["LoopSession", bool]):
    """The position of a loop inside `protect`, and the call that ends each of its steps."""

    def __init__(self, objects: dict[str, object]) -> None:
        self._objects = objects
        self._has_loader = any(map(is_loader, objects.values()))
        self._phase = _Phase.CREATED
        self._call: ProtectCall | None = None
        self._step = self._epoch = 0
        self._is_finished = False

    @property
    def step(self) -> int:
        """The number of completed steps, including the restored ones."""
        self._require_phase("session.step", _Phase.OPEN, _Phase.CLOSED)
        self._note_position_read()
        return self._step

    @property
    def epoch(self) -> int:
        """The epoch at which the block must start, counted from 0. An epoch is a pass over the loader with steps."""
        self._require_loader("session.epoch")
        self._note_position_read()
        return self._epoch

    @property
    def batch(self) -> int:
        """How many batches of that epoch were done before the recovery. This is 0 again once training has gone on."""
        self._require_loader("session.batch")
        return self._call.done_batches if self._call is not None else 0

    @property
    def is_finished(self) -> bool:
        """Whether the block had already ended before a restart, so that the objects now hold its result."""
        self._require_phase("session.is_finished", _Phase.OPEN, _Phase.CLOSED)
        return self._is_finished

    def end_step(self, loss: Tensor | float | None = None) -> None:
        """Count a step. Call this on every rank after each update of the weights. Collective.

        With a loader, snapshots are taken when the next batch is requested. Without one, they are taken here, so this
        must then be the last call of the step. Most calls wait for neither another rank nor the device.

        Args:
            loss: This rank's loss for the job's status, as a number or a tensor with one element. The default is the
                sum of the values on which the step has called `backward`.

        Raises:
            UsageError: The call is outside the block, or the step has not used the protected model or loader.
            SystemExit: The job stops or restarts. Do not catch this. It may also come from the loader's next batch.
        """
        self._require_phase("session.end_step()", _Phase.OPEN)
        check_loss(loss)
        if threading.current_thread() is not threading.main_thread():
            raise UsageError("session.end_step() was called in another thread. Train in the main thread")
        if self._call is not None:
            self._call.end_step(loss)
        self._step += 1

    def _require_phase(self, name: str, *phases: _Phase) -> None:
        if self._phase not in phases:
            raise UsageError(f"{name} was used {self._phase} its block. Use it inside `with protect(...) as session:`")

    def _require_loader(self, name: str) -> None:
        self._require_phase(name, _Phase.OPEN, _Phase.CLOSED)
        if not self._has_loader:
            raise UsageError(
                f"{name} needs a loader, but protect() got none. Pass a DataLoader, or start at session.step. A list "
                "is no loader, and an iterable with its own state_dict() keeps its position itself"
            )

    def _note_position_read(self) -> None:
        if self._call is not None:
            self._call.usage.knows_position = True

    def __enter__(self) -> LoopSession:  # type: ignore[explicit-override]
        if self._phase is not _Phase.CREATED or os.getpid() in _open_sessions:
            raise UsageError("protect() was entered twice. End one block before the next, and call protect() for each")
        if threading.current_thread() is not threading.main_thread():
            raise UsageError("protect() was entered in another thread. Train in the main thread")
        objects, self._objects = self._objects, {}
        if (
            os.environ.get(env.INSTRUMENTATION) == env.InstrumentationLevel.FULL
            and (call := open_call(objects, _find_caller())) is not None
        ):
            self._call = call
            self._step, self._epoch, self._is_finished = call.step, call.start_epoch, call.is_finished
        self._phase = _Phase.OPEN
        _open_sessions.add(os.getpid())
        return self

    def __exit__(  # type: ignore[explicit-override]
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        call, self._call = self._call, None  # The script may want to free its model.
        self._phase = _Phase.CLOSED
        _open_sessions.discard(os.getpid())
        return call is not None and call.close(error)


def _find_caller() -> FrameType:
    """Return the frame that enters the block, also through an `ExitStack`."""
    frame = sys._getframe(2)
    while frame.f_globals.get("__name__") == "contextlib" and frame.f_back is not None:
        frame = frame.f_back
    return frame
