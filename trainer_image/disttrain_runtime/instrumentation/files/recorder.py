"""Records a rank's changes to files, and keeps the versions that it replaces or removes.

`calls` reports the changes. Appending, as to a log, is ignored. A step without a save writes nothing.
"""

from __future__ import annotations

import os
import re
import sys
import threading
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

from disttrain_contract import env
from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.files import backups, journal
from disttrain_runtime.instrumentation.files.journal import Action, get_kind, is_state
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.system.patching import Feature

MAX_FILES = 1024
"""The limit on a rank's files in one save, for scripts that write a file for each sample."""
MAX_ENTRIES = 8 * MAX_FILES
"""The length to which a journal is shortened from time to time."""
MAX_STREAK = 3
"""A file without tensors that was written in this many steps in a row is a log."""
SPARE_COPIES = 2
"""Files are kept only if the volume has room for this many times their size, besides once for each rank that writes."""
_NO_FILE = re.compile(r"/(dev/|proc/|sys/|tmp/tmp\w{8}\b)")


class SaveObserver(Protocol):
    """The part of the observer of a rank's steps that the recorder calls."""

    def owns_saves(self) -> bool:
        """Return whether the script saves with its own code."""

    def check_before_save(self) -> None:
        """Check the weights that are about to be written."""

    def report_progress(self) -> None:
        """Report the step, and the last one that was saved."""


@dataclass(slots=True)
class _OpenSave:
    """This rank's part of a save."""

    count: int
    step: int
    actions: dict[str, Action] = field(default_factory=dict)
    kinds: dict[str, int] = field(default_factory=dict)
    """The count of steps at which each kind of file with tensors was written."""
    backups: list[Path] = field(default_factory=list)
    size: int = 0


class SaveRecorder:
    """Writes one rank's journal. Errors of the volume are ignored, so that they do not fail the script's save.

    Attributes:
        earlier_steps: The step at which an earlier incarnation has saved each file.
        loaded_step: The newest of these steps whose files this process has read.
        earlier_step_seconds: The mean duration of a step before the last of those saves, or 0 if it is unknown.
        num_written: How many files with tensors the script has written on this rank since training began.
        has_loaded_state: Whether the script has read a file of an earlier save that may hold tensors.
        saved_step: The last step that this rank has saved or resumed from, if that is known.
        observer: The observer of this rank's steps, once it trains.
        on_read: Is told which files the script reads before its first step.
    """

    def __init__(self) -> None:
        self.earlier_steps: dict[str, int] = {}
        self.loaded_step = self.num_written = 0
        self.earlier_step_seconds = self._first_step_at = self._step_seconds = 0.0
        self._repeats_saves = False
        self.has_loaded_state = False
        self.saved_step: int | None = None
        self.on_read: Callable[[str], object] | None = None
        self.observer: SaveObserver | None = None
        self._lock = threading.RLock()
        self._count = self._step = self._entries = self._writers = 0
        self._thread = 0
        self._saves: dict[bool, _OpenSave] = {}
        """By whether a thread other than the training thread writes. Such a save lasts until the next one begins."""
        self._expected: set[str] = set()
        self._streaks: dict[str, tuple[int, int]] = {}
        self._kept: dict[Path, int] = {}

    @property
    def is_saving(self) -> bool:
        """Whether a save has begun since the last step."""
        return False in self._saves

    @guarded(Feature.SAVE_PROTECTION)
    def begin(self, step: int | None, observer: SaveObserver) -> None:
        """Start to record, just before the first step. `step` is the one that the script resumes from, if known."""
        self._step = self.loaded_step if step is None else step
        self.saved_step = step
        self.observer, self.on_read = observer, None
        self._thread = threading.get_ident()
        self._remove_kept(self._step)

    def resume(self) -> None:
        """Record from now on, after `begin`, because a loop that the runtime has restored may save before it steps."""
        self._repeats_saves = True
        self._step -= 1
        self.end_step()

    def advance_to(self, step: int) -> None:
        """Take over a loop's count of steps, which is higher if its optimizers take turns."""
        self._step = max(self._step, step)

    def _remove_kept(self, step: int) -> None:
        for kept in [kept for kept, saved in self._kept.items() if saved <= step]:
            del self._kept[kept]
            with suppress(OSError):
                kept.unlink()

    @guarded(Feature.SAVE_PROTECTION)
    def describe_later_saves(self) -> str:
        """Return where the saves are kept that are newer than this process's start, or nothing if there are none."""
        archive = backups.get_archive("kept", journal.get_group())
        saves = {path: step for path, step in self.earlier_steps.items() if is_state(path) or not self._step}
        steps = [step for path, step in saves.items() if Path(path).exists() or backups.locate(archive, path).exists()]
        if (newest := max(steps, default=0)) <= self._step:
            return ""
        return f"Its saves up to step {newest} are kept in {archive} if an earlier step replaces or deletes them"

    @guarded(Feature.SAVE_PROTECTION)
    def end_step(self) -> None:
        """Count a step, which ends the current save."""
        with self._lock:
            self._thread = threading.get_ident()
            if self._count == 0:  # All ranks have loaded their state.
                self._first_step_at = time.monotonic()
                with suppress(OSError):
                    for path in journal.get_directory().glob(f"backup-{records.get_rank()}-*"):
                        path.unlink()
            self._close(is_background=False)
            if self._repeats_saves:  # The repeated steps have made these saves again.
                self._remove_kept(self._step)
            self._step_seconds = (time.monotonic() - self._first_step_at) / self._count if self._count else 0.0
            self._count += 1
            self._step += 1

    @guarded(Feature.SAVE_PROTECTION)
    def record_exit(self) -> None:
        """Record a normal exit. The last rank to finish its part removes the backups of all."""
        if not self._saves:
            return
        for is_background in list(self._saves):
            self._note_saved(self._saves[is_background])
            self._append("exit", is_background)
        with suppress(OSError):
            *earlier, last = journal.read_saves()
            is_done = last.exited_ranks >= {entry.rank for entry in last.changes.values()}
            if is_done and journal.find_interruption(last, earlier, journal.read_version) is None:
                for path in journal.get_directory().glob("backup-*"):
                    path.unlink(missing_ok=True)

    @guarded(Feature.SAVE_PROTECTION)
    def record_read(self, path: str) -> None:
        """Note that the script reads a file."""
        if self.on_read is not None:
            self.loaded_step = max(self.loaded_step, self.earlier_steps.get(path, 0))
            self.has_loaded_state |= bool(self.earlier_steps.get(path)) and is_state(path)
            self.on_read(path)

    @guarded(Feature.SAVE_PROTECTION)
    def record(self, path: str, action: Action, *, is_overwritten: bool = False) -> None:
        """Record a change to a real path before it happens. `is_overwritten` means that it happens in place."""
        name = path.removeprefix(os.environ.get(env.JOB_DIR, os.sep) + os.sep)
        if not path or _NO_FILE.match(name) or journal.is_log_or_cache(name):
            return
        if self.earlier_steps.get(path, 0) > self._step and journal.read_version(path):
            self._keep_later_save(path, is_overwritten=is_overwritten)
        if self.observer is None or not self._count or not self.observer.owns_saves():
            return
        if action == "write" and is_state(path) and threading.get_ident() == self._thread:
            self.observer.check_before_save()
        with self._lock:
            has_tensors = action in ("tensors", "done") or (action != "mkdir" and is_state(path))
            if has_tensors or action == "mkdir" or not self._is_log(get_kind(path)):
                self._add_change(path, action, has_tensors=has_tensors, is_overwritten=is_overwritten)

    def _add_change(self, path: str, action: Action, *, has_tensors: bool, is_overwritten: bool) -> None:
        is_background = threading.get_ident() != self._thread
        save = self._saves.get(is_background)
        if save is not None and max(save.kinds.values(), default=save.count) < self._count:
            is_repeated = action == "mkdir" or (action != "done" and get_kind(path) in save.kinds)
            # Steps may pass between the folder of a distributed checkpoint and its first file.
            is_begun = path.endswith(".distcp") and save.actions.get(str(Path(path).parent)) == "mkdir"
            if is_repeated or not (save.kinds or is_begun):
                self._close(is_background=is_background)
        save = self._saves.setdefault(is_background, _OpenSave(self._count, self._step))
        previous = save.actions.get(path)
        if previous == action or (previous is None and len(save.actions) >= MAX_FILES):
            return
        save.actions[path] = action
        version, backup = journal.read_version(path), ""
        if version and previous is None:
            backup = self._back_up(save, Path(path), is_overwritten=is_overwritten)
        self._append(action, is_background, path=path, version=version, backup=backup)
        if has_tensors and action in ("write", "done"):
            save.kinds[get_kind(path)] = self._count
            self.num_written += 1
            if save.kinds.keys() >= self._expected:
                self._note_saved(save)
        elif not has_tensors and self.saved_step == 0:
            self.saved_step = None  # The script may keep its state in such files.

    def _is_log(self, kind: str) -> bool:
        first, last = self._streaks.get(kind, (self._count, self._count))
        first = first if last >= self._count - 1 else self._count
        if len(self._streaks) >= MAX_ENTRIES:
            self._streaks.clear()
        self._streaks[kind] = first, self._count
        return self._count - first >= MAX_STREAK

    def _note_saved(self, save: _OpenSave) -> None:
        if self.observer is not None and save.kinds and save.step > (self.saved_step or 0):
            self.saved_step = save.step
            self.observer.report_progress()

    def _back_up(self, save: _OpenSave, path: Path, *, is_overwritten: bool) -> str:
        backup = journal.get_directory() / f"backup-{records.get_rank()}-{uuid.uuid4().hex}"
        with suppress(OSError):
            if not save.size:
                self._writers = len(list(backup.parent.glob("rank-*.jsonl"))) or _count_ranks()
            save.size += path.lstat().st_size
            reserve = (SPARE_COPIES + self._writers) * save.size
            if backups.keep(path, backup, is_overwritten=is_overwritten, reserve=reserve):
                save.backups.append(backup)
                return backup.name
        return ""

    def _keep_later_save(self, path: str, *, is_overwritten: bool) -> None:
        kept = backups.locate(backups.get_archive("kept", journal.get_group()), path)
        step = self.earlier_steps[path]
        with suppress(OSError):
            reserve = (SPARE_COPIES + 1) * Path(path).lstat().st_size
            if os.path.lexists(kept):  # Another rank was faster.
                return
            if backups.keep(Path(path), kept, is_overwritten=is_overwritten, reserve=reserve, is_permanent=True):
                self._kept[kept] = step
            else:
                del self.earlier_steps[path]
                sys.stderr.write(f"disttrain: {path} of step {step} could not be kept in {kept.parent}\n")

    def _close(self, *, is_background: bool) -> None:
        if (save := self._saves.get(is_background)) is None:
            return
        self._append("step", is_background)
        self._note_saved(save)
        if save.kinds:
            self._expected = (self._expected & save.kinds.keys()) or set(save.kinds)
        del self._saves[is_background]
        for backup in save.backups:
            with suppress(OSError):
                backup.unlink()

    def _append(self, action: Action, is_background: bool, **fields: str) -> None:
        save = self._saves[is_background]
        entry = journal.Entry(
            job_uid=records.get_job_uid(), incarnation=records.get_incarnation(), count=save.count, step=save.step,
            rank=records.get_rank(), ranks=_count_ranks(), action=action, is_background=is_background,
            step_seconds=round(self._step_seconds, 6),
            time=time.time(), **fields,  # noqa: TID251 - the time orders the entries of different jobs
        )  # fmt: skip
        path = journal.get_directory() / f"rank-{entry.rank}.jsonl"
        self._entries += 1
        with suppress(OSError):
            path.parent.mkdir(parents=True, exist_ok=True)
            with path.open("a") as file:
                file.write(journal.encode(entry))
            if self._entries % MAX_ENTRIES == 0:
                journal.shorten(path, MAX_ENTRIES)


def _count_ranks() -> int:
    return int(os.environ.get("WORLD_SIZE", "1"))


RECORDER = SaveRecorder()
