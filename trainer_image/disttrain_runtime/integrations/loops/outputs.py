"""`OutputFiles`: gives a resumed loop its output folder, even if the set-up refuses it or chooses a new name.

```python
os.makedirs("out")  # A restart runs this again.
for epoch in range(10):
    train_epoch(epoch)
    torch.save(model.state_dict(), f"out/epoch-{epoch}.pt")
```
"""

from __future__ import annotations

import atexit
import logging
import os
import re
import sys
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import Any

from disttrain_runtime.instrumentation.files import folders
from disttrain_runtime.instrumentation.files.probes import PathProbes
from disttrain_runtime.instrumentation.files.recorder import RECORDER
from disttrain_runtime.instrumentation.files.watcher import WATCHER
from disttrain_runtime.instrumentation.set_up import record
from disttrain_runtime.integrations.loops.position import OutputPosition
from disttrain_runtime.rank import training_start
from disttrain_runtime.rank.features import guard, is_enabled
from disttrain_runtime.rank.identity import remove_times
from disttrain_runtime.recovery.session import TrainingSession
from disttrain_runtime.recovery.tracking.kinds import is_script_module
from disttrain_runtime.system.patching import Feature

logger = logging.getLogger(__name__)

_PADDED_STEP = re.compile(r"(?<!\d)00\d{6,}")
_NUMBERING = re.compile(r"[-_.() \d]")
_pending: OutputFiles | None = None


def install() -> None:
    """Watch the set-up of this process."""
    global _pending
    if record.current is not None and is_enabled(Feature.OUTPUT_FOLDERS):
        _pending = OutputFiles(record.current)


def take() -> OutputFiles | None:
    """End the set-up and return its files, if no earlier loop has taken them."""
    global _pending
    files, _pending = _pending, None
    if files is not None:
        files.close()
    return files


class OutputFiles:
    """The files of a process's first training loop."""

    def __init__(self, start: record.ProgramStart) -> None:
        self._start = start
        self._is_first_start = not start.record.periods
        self._probes = PathProbes(start.record, may_hide=start.may_reuse_names, on_new_path=self._save_draft)
        self._files = WATCHER.cleared
        self._names: dict[str, str] = {}
        self._links: dict[str, str] = {}
        self._rank = 0
        training_start.add_listener(lambda _: self._end_set_up())
        atexit.register(lambda: None if hasattr(sys, "last_value") else start.discard_draft())  # It has not trained.

    def _end_set_up(self) -> None:
        self.close()
        if _pending is self:
            self._start.discard_draft()

    def _save_draft(self) -> None:
        saved = self._start.record
        if not saved.incarnation:
            self._record_paths()
            self._start.save_draft()

    def _record_paths(self) -> None:
        saved = self._start.record
        saved.absent = sorted({*saved.absent, *self._probes.absent})
        saved.created = sorted({*saved.created, *self._probes.created, *self._files.exclusive})

    def close(self) -> None:
        """Stop watching the set-up."""
        self._probes.close()

    def capture(self) -> OutputPosition:
        """Return the part of the loop's position that `restore` needs."""
        return OutputPosition(rank=self._rank, names=self._names, links=self._links)

    def restore(
        self,
        session: TrainingSession,
        frame: FrameType,
        variables: Iterable[tuple[str, Any]],
        position: OutputPosition | None,
        *,
        is_continued: bool,
    ) -> None:
        """Join the set-up's new folders with the folders of training, and record them for the next start. Collective.

        Args:
            session: The session of the loop.
            frame: The frame of the loop.
            variables: The values that the loop can reach, by name.
            position: An earlier result of `capture`, if there is one.
            is_continued: Whether the runtime restores the state of training.
        """
        group, files = session.group, self._files
        self._rank = group.rank
        if position is None or position.rank != group.rank:
            position = OutputPosition(rank=group.rank)
        # A script that loads its own saves may name a folder after their step, and remove the incomplete ones.
        earliest, loaded_step = group.all_reduce_max([-int(files.began * 1000), RECORDER.loaded_step])
        began = -earliest / 1000 - 0.05  # The times of files are coarse.
        directory = os.path.realpath(os.curdir)
        with guard(Feature.OUTPUT_FOLDERS):
            self._names = folders.list_names(self._list_requests(frame), variables, began)
        if is_continued:
            group.barrier()
            with guard(Feature.OUTPUT_FOLDERS):
                self._join_folders(position, began, only_dates=loaded_step > 0)
            group.barrier()
            with suppress(OSError):
                os.chdir(directory)  # It may have been a new folder, as under Hydra.
            session.restorer.put_back_files()
        self._save_record(frame)

    def finish(self) -> None:
        """Record that the loop has ended. The script's later files may tell it to skip the loop."""
        saved = self._start.record
        if not saved.is_finished:
            saved.is_finished = True
            saved.absent = list(filter(os.path.lexists, saved.absent))
            self._start.save()

    def _list_requests(self, frame: FrameType) -> dict[str, list[str]]:
        """Return the folders that the program has asked for, except for compilers, caches and trackers."""
        packages = {str(each.f_globals.get("__name__")).partition(".")[0] for each, _ in walk_stack(frame)} - {"torch"}
        return {
            caller: paths
            for caller, paths in self._probes.requested.items()
            if caller.partition(".")[0] in packages or is_script_module(caller.rpartition(".")[0])
        }

    def _join_folders(self, position: OutputPosition, began: float, *, only_dates: bool) -> None:
        earlier = position.names
        pairs = folders.find_pairs(earlier, self._names, RECORDER.earlier_steps)
        pairs = {new: old for new, old in pairs.items() if not self._start.is_new_job or self._is_generated(new, old)}
        pairs = {new: old for new, old in pairs.items() if not only_dates or _is_dated(new, old)}
        # A bucket does not store the links of earlier starts.
        missing = {Path(new): Path(old) for new, old in position.links.items()}
        for new, old in (missing | pairs).items():
            try:
                if old.exists() and folders.is_new(new, began):
                    folders.join(new, old, self._files)
                    logger.info("%s is a link to %s, where training had put its files", new, old)
                if new.is_symlink():
                    self._links[str(new)] = str(old)
            except OSError:
                self._files.lost.append(str(old))
        self._names = earlier | self._names
        for key, name in earlier.items():  # The journal has only the first name.
            if os.sep not in name and any(name in path for path in self._links.values()):
                self._names[key] = name
        if self._links:
            folders.allow_removal(map(Path, self._links))

    def _is_generated(self, new: Path, old: Path) -> bool:
        """Return whether the script has made up a name, as opposed to a user who gives a new job another folder."""
        has_searched = not self._probes.inspected.isdisjoint(map(str, (old, old.resolve(), old.parent)))
        is_given = any(new.name in Path(argument.rpartition("=")[2]).parts for argument in sys.argv[1:])
        is_numbered = _NUMBERING.sub("", str(new)) == _NUMBERING.sub("", str(old))
        return not is_given and ((has_searched and is_numbered) or _is_dated(new, old))

    def _save_record(self, frame: FrameType) -> None:
        saved = self._start.record
        if self._is_first_start:
            self._record_paths()
            saved.created = list(filter(os.path.lexists, saved.created))  # The others may be locks.
        saved.callers = [each.f_code.co_name for each, _ in walk_stack(frame)]
        self._start.save()


def _is_dated(new: Path, old: Path) -> bool:
    is_same_step = _PADDED_STEP.findall(str(new)) == _PADDED_STEP.findall(str(old))
    return is_same_step and remove_times(str(new)) == remove_times(str(old))
