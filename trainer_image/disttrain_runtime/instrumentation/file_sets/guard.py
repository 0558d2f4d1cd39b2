"""Ends a rank that is about to load files from both sides of an interrupted save.

The two files may be read by different ranks, so each rank notes on the volume which side it reads. By the time that the
mixture shows, a newer file may be in memory already. All ranks therefore restart, and put the previous versions back
before the script runs. If that does not help, the job fails.
"""

from __future__ import annotations

import os
import sys
import uuid
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from disttrain_contract import env
from disttrain_contract.exits import ExitCode
from disttrain_contract.failures import FailureClass
from disttrain_runtime.errors import FAILED
from disttrain_runtime.instrumentation import records
from disttrain_runtime.instrumentation.file_sets import journal
from disttrain_runtime.instrumentation.file_sets.journal import Interruption, Save
from disttrain_runtime.instrumentation.observer import count_updates, exit_rank
from disttrain_runtime.rank.features import guarded
from disttrain_runtime.rank.import_hooks import when_imported
from disttrain_runtime.system.patching import replace_in_modules


def install() -> None:
    """Undo the last save if an earlier incarnation has asked for that, and watch the reads if it is incomplete."""
    directory = journal.get_directory()
    group = f"{records.get_job_uid()}-{records.get_incarnation()}"
    saves = journal.list_saves(journal.read_entries(directory))
    if not saves or saves[-1].group == group:
        return
    last = saves.pop()
    if _get_undo_path(directory, last).exists():
        for path, backup in _list_backups(directory, last).items():
            with suppress(OSError):  # Another rank was faster. After any other error, the file remains a newer one.
                backup.replace(path)
    earlier = [save for save in saves if not _get_undo_path(directory, save).exists()]
    is_private = env.has_private_job_dir(os.environ)
    if is_private:  # A lost pod may have finished its part without uploading it.
        last = replace(last, is_finished=False, exited_ranks=last.exited_ranks | last.stepped_ranks)
    if (interruption := journal.find_interruption(last, earlier, journal.read_version)) is None:
        return
    # Ranks that save when they receive a signal may do so at different steps. The save before is then incomplete too.
    follows_incomplete_save = bool(earlier) and earlier[-1].group == last.group and not earlier[-1].is_finished
    can_undo = not follows_incomplete_save and not _get_undo_path(directory, last).exists()
    guard = LoadGuard(directory, group, last, interruption, can_undo=can_undo)
    if is_private:
        guard.assume_reads_of_other_pods([*earlier, last])
    sys.addaudithook(guard.handle_event)
    when_imported("safetensors", guard.wrap_safetensors)


class LoadGuard:
    """Watches the files that a process reads before its first step."""

    def __init__(self, directory: Path, group: str, save: Save, interruption: Interruption, *, can_undo: bool) -> None:
        self._directory = directory
        self._newer_note = directory / f"{group}.read-newer"
        self._older_note = directory / f"{group}.read-older"
        self._save = save
        self._newer = interruption.newer
        self._versions = {path: journal.read_version(path) for path in interruption.newer | interruption.older}
        self._can_undo = can_undo

    def assume_reads_of_other_pods(self, saves: Sequence[Save]) -> None:
        """Assume that other pods read the tensors that they have written, because their notes do not reach this pod."""
        size = int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
        pod = int(os.environ.get("RANK", "0")) // size
        for path, write in {path: write for save in saves for path, write in save.writes.items()}.items():
            if path in self._versions and write.has_tensors and write.rank // size != pod:
                self._write_note(path)

    def _write_note(self, path: str) -> None:
        temporary = self._directory / f"{uuid.uuid4().hex}.tmp"
        temporary.write_text(path)
        temporary.replace(self._newer_note if path in self._newer else self._older_note)

    def handle_event(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event. `torch.load` opens its file in Python, and so raises one."""
        if event == "open" and not arguments[2] & (os.O_WRONLY | os.O_TRUNC):
            self._check_read(arguments[0])

    def wrap_safetensors(self, module: Any) -> None:
        """Watch `safe_open`, which raises no audit event."""
        original = module.safe_open

        def safe_open(filename: Any, *args: Any, **kwargs: Any) -> Any:
            self._check_read(filename)
            return original(filename, *args, **kwargs)

        replace_in_modules("safe_open", original, safe_open)

    @guarded(journal.FEATURE)
    def _check_read(self, file: object) -> None:
        if count_updates() or (path := journal.resolve_path(file)) is None or path not in self._versions:
            return
        if self._versions.pop(path) != journal.read_version(path):
            return  # This incarnation has written the file again.
        self._write_note(path)
        with suppress(FileNotFoundError):  # Each rank writes before it reads, so at least one finds both notes.
            self._refuse_load(self._newer_note.read_text(), self._older_note.read_text())

    def _refuse_load(self, newer: str, older: str) -> None:
        problem = f"{newer} is from a later step than {older}, because a save was interrupted"
        undo = _get_undo_path(self._directory, self._save)
        if self._can_undo and (newer in _list_backups(self._directory, self._save) or undo.exists()):
            undo.touch()
            exit_rank(FailureClass.RECOVERY, FAILED, f"{problem}. The files of the previous save will be put back")
        message = (
            f"{problem}, and the previous save cannot be put back. Remove this checkpoint, and save each one into a "
            f"new folder. To load the files anyway, remove {self._directory}"
        )
        exit_rank(FailureClass.INEXACT, ExitCode.USER_ERROR, message)


def _get_undo_path(directory: Path, save: Save) -> Path:
    return directory / f"{save.name}.undo"


def _list_backups(directory: Path, save: Save) -> dict[str, Path]:
    """Return the backups that still have the previous version. A write in place also changes a hard link."""
    backups = {path: directory / write.backup for path, write in save.writes.items() if write.backup}
    return {path: kept for path, kept in backups.items() if journal.read_version(kept) == save.writes[path].version}
