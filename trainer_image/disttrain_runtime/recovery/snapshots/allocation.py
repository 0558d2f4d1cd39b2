"""`Allocation`: prepares the files of the next snapshots in threads, while training goes on.

The kernel takes much longer to provide new pages than a copy takes to fill them, and so does CUDA to register them.
"""

from __future__ import annotations

import threading
from concurrent.futures import CancelledError
from contextlib import ExitStack, suppress
from functools import partial

import torch

from disttrain_runtime.distributed.background import BackgroundTransfer
from disttrain_runtime.recovery.snapshots.background import call_before_capture
from disttrain_runtime.recovery.snapshots.pinned_file import PinnedFile
from disttrain_runtime.recovery.snapshots.state_file import StateFile
from disttrain_runtime.recovery.snapshots.writer import WritePlan
from disttrain_runtime.system.priority import lower_thread_priority


class Allocation:
    """Starts the threads for the files of a plan, given the rank that has made it. It refers to no live tensor."""

    def __init__(self, plan: WritePlan, rank: int) -> None:
        self._pinning = threading.Lock()
        self._may_pin = True
        self._exit = ExitStack()
        written = {
            file: (packed.tensor_bytes, gpu)
            for part, packed in {rank: plan.own, **plan.slices}.items()
            if (gpu := PinnedFile.find_gpu(packed)) is not None
            for file in plan.files[part]
        }
        if written:
            self._exit.enter_context(call_before_capture(self.stop_pinning))
        self._threads = BackgroundTransfer(
            [partial(self._prepare, file, size, written.get(file)) for file, size in plan.list_allocations()]
        )

    def _prepare(self, file: StateFile, size: int, written: tuple[int, torch.device] | None) -> None:
        lower_thread_priority()  # The kernel clears the pages with this thread's CPU time, which training may need.
        file.allocate(size)
        if written is not None and file.pinned is not None:
            with self._pinning, suppress(CancelledError):
                self._raise_if_stopped()
                file.pinned.pin(*written, self._raise_if_stopped)

    def _raise_if_stopped(self) -> None:
        if not self._may_pin:
            raise CancelledError

    def stop_pinning(self) -> None:
        """Wait until no thread calls CUDA any more. The next write to a file then registers the rest of it."""
        self._may_pin = False
        with self._pinning:
            self._exit.close()

    @property
    def is_done(self) -> bool:
        """Whether `finish` would return at once."""
        return self._threads.is_done

    def finish(self) -> None:
        """Wait for the threads, and raise the error of any."""
        with self._exit:
            self._threads.finish()
