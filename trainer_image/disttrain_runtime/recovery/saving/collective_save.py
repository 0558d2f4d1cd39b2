"""Handles an error inside a framework's sharded save, in which writes alternate with collectives.

A rank that left such a save alone would wait in another collective than its peers. `TrainingSession` therefore lets it
go on after a failed write of tensors, and discards the checkpoint afterward. After any other error, training continues
only if all ranks have left the save.
"""

from __future__ import annotations

import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from disttrain_runtime.errors import StorageError, is_device_failure, is_peer_failure, unwrap_checkpoint_error
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope
from disttrain_runtime.torch_compat.groups import get_default_store

AGREEMENT_SECONDS = 10.0
"""How long a rank that has left a save waits for the others to do the same."""
_POLL_SECONDS = 0.05
_KEY = "disttrain/ranks-after-save"
_WRITERS = (("torch", "save", "f"), ("safetensors.torch", "serialize_file", "filename"))
"""The module and the name of each function that writes tensors, and the name of its second argument, the file."""

_WRITE = Patch(
    "{torch:save, safetensors.torch:serialize_file}", feature=Feature.RECOVERY, scope=Scope.BLOCK, is_optional=True
)


@contextmanager
def catch_collective_errors(draft: Path, world_size: int, record: Callable[[Exception], None]) -> Iterator[None]:
    """Pass the errors of a save into `draft` to `record`, if all ranks can continue after the block. Collective.

    Raises:
        StorageError: Other ranks may still be inside the save, so all must restart.
    """
    try:
        with ExitStack() as patches:
            for module_name, name, keyword in _WRITERS:
                if (module := sys.modules.get(module_name)) is not None:
                    patches.enter_context(_WRITE.apply(_defer_errors(keyword, draft, record), owner=module, name=name))
            yield
    except BaseException as error:
        cause = unwrap_checkpoint_error(error)
        if not isinstance(cause, Exception) or is_peer_failure(cause) or is_device_failure(cause):
            raise
        if world_size > 1 and not _leave_save(world_size, AGREEMENT_SECONDS):
            raise StorageError(
                f"this rank could not write its part of a checkpoint in {draft.parent}, and the others cannot finish "
                f"that save without it ({type(cause).__name__}: {cause}). Check the volume"
            ) from error
        record(cause)
    else:
        if world_size > 1:
            _leave_save(world_size, 0.0)


def _defer_errors(keyword: str, draft: Path, record: Callable[[Exception], None]) -> Handler:
    def write_or_record(write: Handler, /, *args: Any, **kwargs: Any) -> None:
        try:
            write(*args, **kwargs)
        except Exception as error:
            file = args[1] if len(args) > 1 else kwargs.get(keyword)
            path = Path(file if isinstance(file, str | os.PathLike) else str(getattr(file, "name", "")))
            if not path.is_relative_to(draft) or is_peer_failure(error) or is_device_failure(error):
                raise
            record(error)

    return write_or_record


def _leave_save(world_size: int, timeout: float) -> bool:
    """Return whether all ranks leave the save in time. This uses the store, as the others may be in any collective."""
    store = get_default_store()
    count: int = store.add(_KEY, 1)
    target = math.ceil(count / world_size) * world_size  # The count includes earlier saves.
    deadline = time.monotonic() + timeout
    while count < target and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)
        count = store.add(_KEY, 0)
    return count >= target
