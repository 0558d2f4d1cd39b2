"""Undoes an interrupted save when the next incarnation imports torch, as far as the script cannot use it.

Only the script knows which files it needs, so a save that may be complete is left alone. It is undone, at the cost of
another restart, if the script then reads files from both sides of it, or fails before its first step.
"""

from __future__ import annotations

import atexit
import os
import re
import sys
import uuid
from collections.abc import Collection, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

from disttrain_contract import env
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_runtime.checkpoint.locks import file_lock
from disttrain_runtime.errors import FAILED
from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.exits import exit_rank
from disttrain_runtime.instrumentation.files import backups, journal
from disttrain_runtime.instrumentation.files.journal import Save, get_kind, read_version
from disttrain_runtime.instrumentation.files.recorder import RECORDER
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.system.patching import Feature, Handler, Patch, Scope, replace_copies
from disttrain_runtime.system.volume_state import run_or_defer

_OTHER_CAUSE = re.compile(
    r"gloo|nccl|connection|out of memory|DistNetworkError|DistStoreError|Interrupt", re.IGNORECASE
)
"""Matches the errors that say nothing about the files that a script has loaded."""
_FILE_NAME = re.compile(r"<FrameSummary [^>]*>|'[^'\s]*/[^'\s]*'")
"""Matches the frames that an error of torch's distributed checkpoints includes, and the quoted path of an OSError."""
_guards: list[LoadGuard] = []

_EXIT = Patch("sys:exit", feature=Feature.SAVE_PROTECTION, scope=Scope.PROCESS)
_SAFE_OPEN = Patch("safetensors:safe_open", feature=Feature.SAVE_PROTECTION, scope=Scope.PROCESS)
"""It opens its file in native code."""


def describe_repairs() -> tuple[str, ...]:
    """Return the changes that any rank has undone at the start of this incarnation."""
    try:
        return tuple(_get_note(journal.get_group(), "undone").read_text().splitlines())
    except OSError:
        return ()


@guarded(Feature.SAVE_PROTECTION)
def settle(*, has_started_over: bool) -> None:
    """Record that the script trains, so that the last saves stay as they are."""
    for guard in _guards:
        with suppress(OSError):
            run_or_defer(_get_note(guard.save.name, "settled").touch)
            if has_started_over:
                for path, backup in _list_backups(guard.save).items():
                    backups.put_back(backup, backups.locate(backups.get_archive("replaced", guard.save.group), path))


@guarded(Feature.SAVE_PROTECTION)
def install() -> None:
    """Repair the last saves."""
    saves = journal.read_saves()
    if not saves:
        return
    undone = {path.stem for path in journal.get_directory().glob("*.undo")}
    if saves[-1].group != journal.get_group():
        for index in reversed(range(len(saves))):
            last, later = saves[index], [guard.save for guard in _guards]
            is_newest = not any(save.first.is_background == last.first.is_background for save in later)
            if last.group != saves[-1].group:
                break
            # Ranks that save when they receive a signal may do so at different steps. Both saves are then incomplete.
            if is_newest or (not last.is_finished and later[-1] is saves[index + 1]):
                _guards.append(_inspect(last, [save for save in saves[:index] if save.name not in undone]))
    for save in (save for save in saves if save.name not in undone):
        is_recent = any(guard.save.name == save.name for guard in _guards)
        paths = [p for p, write in save.writes.items() if not is_recent or read_version(p) not in ("", write.version)]
        RECORDER.earlier_steps.update(dict.fromkeys(paths, 0 if save.group == journal.get_group() else save.first.step))
        RECORDER.earlier_step_seconds = save.first.step_seconds or RECORDER.earlier_step_seconds
    RECORDER.on_read = _check_read
    when_imported("safetensors", lambda module: replace_copies(_SAFE_OPEN.install(_record_read, owner=module)))


def _check_read(path: str) -> None:
    for guard in _guards:
        guard.check_read(path)


def _inspect(last: Save, earlier: list[Save]) -> LoadGuard:
    # Without common records, the pods could resume from different steps.
    is_shared = env.JOB_DIR in os.environ or os.environ.get("GROUP_WORLD_SIZE", "1") == "1"
    is_open = not _get_note(last.name, "settled").exists() and (is_shared or _is_undone(last))
    if is_open and _may_need_repair(last, earlier):
        with suppress(OSError), ExitStack() as stack:
            with suppress(OSError):  # Some file systems have no locks.
                stack.enter_context(file_lock(_get_note(last.name, "lock")))
            _undo_what_is_needed(last, earlier)
    guard = LoadGuard(last, earlier, can_fall_back=is_shared)
    if env.has_private_job_dir(os.environ):
        guard.assume_reads_of_other_pods([*earlier, last])
    return guard


def _may_need_repair(save: Save, earlier: Sequence[Save]) -> bool:
    """Only read, so that an intact save does not make a recovery wait for a frozen volume."""
    if journal.find_incomplete_folder(save, earlier) or journal.find_damage(save, earlier, read_version):
        return True
    # The lock is checked last. A rank whose repair has hidden the damage has created it before.
    return any(_get_note(save.name, note).exists() for note in ("undo", f"unusable-{records.get_job_uid()}", "lock"))


def _undo_what_is_needed(save: Save, earlier: Sequence[Save]) -> None:
    folder = journal.find_incomplete_folder(save, earlier)
    damaged = journal.find_damage(save, earlier, read_version)
    known = {get_kind(path) for other in earlier for path in other.writes}
    # If it has removed the old files and has only temporary ones to show for it, the temporary files would be in the
    # way.
    is_void = bool(known and damaged - save.writes.keys()) and known.isdisjoint(map(get_kind, save.writes))
    if folder or is_void or _get_note(save.name, f"unusable-{records.get_job_uid()}").exists():
        _get_note(save.name, "undo").touch()
    if not _is_undone(save):
        _undo(save, min(damaged, default=""), damaged, ())
        return
    # A new file that no save has had before, such as a flag, is none of this save's.
    paths = {p for p, change in save.changes.items() if change.version or journal.is_state(p) or get_kind(p) in known}
    folders = [path for path in save.folders if str(Path(path).parent) not in save.folders]
    _undo(save, folder or min(folders or paths, default=""), paths, folders)


def _undo(save: Save, subject: str, paths: Collection[str], folders: Collection[str]) -> None:
    """Move new folders and files to an archive, and put the previous ones back. Repeating this changes nothing."""
    archive = backups.get_archive(f"incomplete-step-{save.first.step}", save.group)
    root = journal.get_root() if env.has_private_job_dir(os.environ) else ""
    kept = _list_backups(save)
    if any(save.changes[path].version and not read_version(path) and path not in kept for path in paths):
        kept = {path: backup for path, backup in kept.items() if path in save.writes}  # Half a folder is of no use.
    moved = [_move_to_archive(folder, archive) for folder in folders if folder.startswith(root)]
    for folder in folders:  # A slower rank must not move a folder of this name that has been put back.
        backups.locate(archive, folder).mkdir(parents=True, exist_ok=True)
    for path in paths:
        version = save.changes[path].version
        if path.startswith(root) and read_version(path) != version and (path in kept or not version):
            moved.append(_move_to_archive(path, archive) or path in kept)
            if path in kept:
                backups.put_back(kept[path], Path(path))
    if any(moved):
        message = (
            f"the save of step {save.first.step} was interrupted after it had changed {subject}; the earlier files "
            f"are in place, and what the save had written was moved to {archive}"
        )
        print(f"disttrain: {message}", file=sys.stderr, flush=True)
        with _get_note(journal.get_group(), "undone").open("a") as file:
            file.write(message + "\n")


def _move_to_archive(name: str, archive: Path) -> bool:
    """Move a file or folder to where a script that lists its checkpoints does not find it, or else hide it."""
    path, target = Path(name), backups.locate(archive, name)
    hidden = path.with_name(f".{path.name}.{archive.name}")
    if not os.path.lexists(path) or os.path.lexists(target) or os.path.lexists(hidden):
        return False
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        path.rename(target)
    except OSError:  # It is on another file system.
        path.rename(hidden)
    return True


class LoadGuard:
    """Watches whether a process can use the last save.

    Files of different steps may be read by different ranks, so each rank notes on the volume which side it reads. By
    the time that the mixture shows, a newer file may be in memory already, so all ranks restart.
    """

    def __init__(self, save: Save, earlier: Sequence[Save], *, can_fall_back: bool) -> None:
        self.save = save
        interruption = journal.find_interruption(save, earlier, read_version)
        self._newer = interruption.newer if interruption else frozenset()
        self._versions = {p: read_version(p) for p in self._newer | interruption.older} if interruption else {}
        self._notes = [_get_note(f"{journal.get_group()}-{save.name}", f"read-{side}") for side in ("newer", "older")]
        previous = earlier[-1] if earlier else None
        follows_incomplete_save = previous is not None and previous.group == save.group and not previous.is_finished
        self._can_undo = not _is_undone(save) and (not follows_incomplete_save or save.first.is_background)
        self._has_read = False
        is_complete = save.is_finished or save.exited_ranks >= {change.rank for change in save.changes.values()}
        if can_fall_back and not is_complete:
            self._watch_exit()

    def assume_reads_of_other_pods(self, saves: Sequence[Save]) -> None:
        """Assume that other pods read the tensors that they have written, because their notes do not reach this pod."""
        size = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        pod = int(os.environ.get("RANK", "0")) // size
        for path, write in {path: write for save in saves for path, write in save.writes.items()}.items():
            if path in self._versions and journal.is_state(path) and write.rank // size != pod:
                self._write_note(path)

    def check_read(self, path: str) -> None:
        """End the rank if the script is about to read from both sides of the save."""
        self._has_read |= path in self.save.changes or path.startswith(tuple(f + os.sep for f in self.save.folders))
        if self._versions.pop(path, None) != read_version(path):
            return  # It is on neither side, or this incarnation has written it again.
        self._write_note(path)
        with suppress(FileNotFoundError):  # Each rank writes before it reads, so at least one finds both notes.
            self._refuse_load(*(note.read_text() for note in self._notes))

    def _write_note(self, path: str) -> None:
        temporary = _get_note(uuid.uuid4().hex, "tmp")
        temporary.write_text(path)
        temporary.replace(self._notes[path not in self._newer])

    def _refuse_load(self, newer: str, older: str) -> None:
        problem = f"{newer} is from a later step than {older}, because a save was interrupted"
        if self._can_undo and (newer in _list_backups(self.save) or _is_undone(self.save)):
            _get_note(self.save.name, "undo").touch()
            _get_note(self.save.name, "settled").unlink(missing_ok=True)
            exit_rank(FailureClass.RECOVERY, FAILED, f"{problem}. The files of the previous save will be put back")
        message = (
            f"{problem}, and the previous save cannot be put back. Remove this checkpoint, and save each one into a "
            f"new folder. To load the files anyway, remove {journal.get_directory()}"
        )
        exit_rank(FailureClass.INEXACT, ExitCode.USER_ERROR, message)

    def _note_error(self, error: BaseException | None) -> None:
        """Have the job's next incarnation undo the save if this error ends a script that has tried to load it."""
        if self._has_read and error is not None and not RECORDER.observer and not _has_other_cause(error):
            with suppress(OSError):
                _get_note(self.save.name, f"unusable-{records.get_job_uid()}").touch()

    def _watch_exit(self) -> None:
        def note_and_exit(original: Handler, status: Any = None) -> None:  # Some programs print an error and then exit.
            self._note_error(sys.exc_info()[1] if status else None)
            original(status)

        _EXIT.install(note_and_exit)
        atexit.register(lambda: self._note_error(getattr(sys, "last_value", None)))


def _has_other_cause(error: BaseException) -> bool:
    """Return whether an error is not about the loaded files. A folder may have any name, such as `nccl-test`."""
    return _OTHER_CAUSE.search(_FILE_NAME.sub("", repr(error))) is not None


def _record_read(safe_open: Handler, filename: Any, *args: Any, **kwargs: Any) -> Any:
    if path := journal.resolve_path(filename):
        RECORDER.record_read(path)
    return safe_open(filename, *args, **kwargs)


def _get_note(name: str, suffix: str) -> Path:
    return journal.get_directory() / f"{name}.{suffix}"


def _is_undone(save: Save) -> bool:
    return _get_note(save.name, "undo").exists()


def _list_backups(save: Save) -> dict[str, Path]:
    """Return the backups that still have the previous version. A write in place also changes a hard link."""
    kept = {path: journal.get_directory() / change.backup for path, change in save.changes.items() if change.backup}
    return {path: backup for path, backup in kept.items() if read_version(backup) == save.changes[path].version}
