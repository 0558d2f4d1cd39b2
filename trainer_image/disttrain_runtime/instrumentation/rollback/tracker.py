"""`FileTracker`: records the changes that `calls` reports, takes the marks, and leads a rollback."""

from __future__ import annotations

import hashlib
import json
import logging
import os
import re
import shutil
import threading
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from functools import partial
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any
from weakref import WeakSet

from typing_extensions import override

from disttrain_contract import env
from disttrain_runtime.instrumentation.files import backups, journal
from disttrain_runtime.instrumentation.rollback import restore, undo_log
from disttrain_runtime.instrumentation.rollback.places import Places, TimedCalls
from disttrain_runtime.instrumentation.rollback.undo_log import LENGTHS, MAX_ENTRIES, NEW, Entry, Kind
from disttrain_runtime.rank.exit_state import flush_writers
from disttrain_runtime.rank.features import guard, guarded
from disttrain_runtime.rank.script_files import ScriptFiles
from disttrain_runtime.system.patching import Feature
from disttrain_runtime.system.volume_state import is_volume_hanging

if TYPE_CHECKING:
    from disttrain_runtime.distributed.group import Group

logger = logging.getLogger(__name__)

FLUSH_SECONDS = 3.0
"""How long a mark waits for the logs. No later mark waits while that flush hangs."""
_RECENT_MARKS = 3
"""While one snapshot is taken and the previous one is in transit, a recovery uses the third."""
_RECENT_CHECKPOINTS = 2
"""The newest one may not be committed."""
_MAX_CHECKPOINTS = 16
_MAX_NAMES = 256
_DOCUMENTS = (".json", ".yaml", ".yml", ".toml", ".xml", ".html", ".svg")
"""A file with two such documents is invalid."""
_UNCHECKED_SHARE = 0.01
"""A rank lists the backups again when it has added this share of their room. Listing for each file is quadratic."""


@dataclass(frozen=True, slots=True, kw_only=True)
class _RankChanges:
    """The files that one rank has changed since the restored step.

    Attributes:
        entries: The first entry for each path, with the pod that sees the path, or -1 if all pods do.
        open_paths: The files that the rank has open for writing.
    """

    entries: list[tuple[Entry, int]]
    open_paths: list[str]


class TrackerPhase(Enum):
    """Where the script is."""

    OUTSIDE = auto()
    SEEKING = auto()
    """On its way to the restored step, where it may run the beginning of an epoch again."""
    TRAINING = auto()


@dataclass(slots=True, kw_only=True)
class Mark:
    """The record in one rank's snapshot or checkpoint about the script's files.

    Attributes:
        checkpoints: The numbers of the marks of earlier checkpoints.
        restored: The numbers of the marks to which the job has returned on its way to this mark.
        names: The paths that training has created last, and not removed. They may be lost with the pod.
        open_paths: The logs that are open.
        missing: Paths that should exist and do not. Removing or renaming one succeeds.
        surplus: Paths that exist and should not. Creating one succeeds.
        tracker_steps: The next step of each run in an experiment tracker that counts its steps itself.
    """

    call: str = ""
    number: int = 0
    world_size: int = 1
    uses_volume: bool = False
    checkpoints: list[int] = field(default_factory=list)
    restored: list[int] = field(default_factory=list)
    names: dict[str, bool] = field(default_factory=dict)
    open_paths: list[str] = field(default_factory=list)
    missing: dict[str, bool] = field(default_factory=dict)
    surplus: dict[str, bool] = field(default_factory=dict)
    tracker_steps: dict[str, int] = field(default_factory=dict)


class FileTracker(ScriptFiles):
    """The files of one rank. All paths are real paths.

    Attributes:
        mark: The last mark, with the changes since then.
        streams: The logs that the script has opened.
        closed_logs: The logs that were open at the restored step, and that the script has not opened again.
        on_begin: Is called when a training call begins.
        on_rollback: They are called when `mark` has been restored.
    """

    def __init__(self) -> None:
        self.phase = TrackerPhase.OUTSIDE
        self.mark = Mark()
        self.streams: WeakSet[IO[Any]] = WeakSet()
        self.closed_logs: set[str] = set()
        self.on_begin: Callable[[], object] = lambda: None
        self.on_rollback: list[Callable[[], object]] = []
        self._places = Places()
        self._flushes = TimedCalls(FLUSH_SECONDS)
        self._add_note: Callable[[str], object] = logger.warning
        self._step = self._undone_step = 0
        self._has_stepped = self._is_flushed = False
        self._recorded: set[tuple[str, str]] = set()
        self._started: set[str] = set()
        """The logs that were empty when this process opened them."""
        self._rewritten: set[str] = set()
        """The files that this process has started more than once, which are therefore not continued as logs."""
        self._is_own: dict[str, bool] = {}
        self._unchecked_bytes: dict[Path, int] = {}
        self._awaited: set[str] = set()
        """The kinds of the undone files that the script has not written again."""

    # Changes

    @guarded(Feature.FILE_ROLLBACK)
    def record(self, path: str, absent: Kind | None = "absent", *, is_in_place: bool = False) -> None:
        """Record a path's state before it changes. `absent` is the kind of the entry if the path does not exist."""
        self._note_rewrite(path)
        if self.phase is TrackerPhase.OUTSIDE or (path, "contents") in self._recorded:
            return
        version = journal.read_version(path)
        kind = "file" if version else "folder" if restore.is_folder(path) else absent
        if kind in NEW and os.path.lexists(path):  # It is a pipe, for example.
            return
        log, directory = self._places.find(path)
        if len(log.entries) >= MAX_ENTRIES:
            if (self._places.root, "gap") not in self._recorded:
                self._recorded.add((self._places.root, "gap"))
                log.add(self._build_entry(str(directory), "gap"))
            return
        self._recorded.add((path, "contents"))
        if kind is None:
            return
        # Another thread may finish a save from before the mark, which no step repeats.
        is_lenient = threading.current_thread() is not threading.main_thread() and ".tfevents." not in path
        backup = undo_log.back_up(path, directory, is_in_place=is_in_place) if version and not is_lenient else ""
        log.add(self._build_entry(path, kind, version=version, backup=backup, is_lenient=is_lenient))

    @guarded(Feature.FILE_ROLLBACK)
    def record_append(self, path: str) -> None:
        """Record the length of a table that is about to get rows."""
        self._note_rewrite(path)
        if self.phase is TrackerPhase.OUTSIDE or (path, "length") in self._recorded:
            return
        is_in_step = threading.current_thread() is threading.main_thread()
        if ".tfevents." in path:  # Each mark waits for the thread that writes it. The header of a new one must stay.
            is_in_step = self.phase is TrackerPhase.TRAINING
        if self._claim_log(path) and restore.is_table(path) and is_in_step:
            if os.path.lexists(path):
                self._record_length(path, "length")
            else:
                self.record(path)
        self._recorded.add((path, "length"))

    @guarded(Feature.FILE_ROLLBACK)
    def prepare_log(self, path: str, *, is_emptied: bool) -> None:
        """Handle the opening of a file that may be a log. If the set-up empties a log of training, keep its rows."""
        is_set_up = self.phase is TrackerPhase.OUTSIDE and not self._has_stepped
        if is_emptied and path in self._started and self.phase is TrackerPhase.TRAINING:
            self._rewritten.add(path)
        if (path, "contents") in self._recorded or (path in self._is_own and not is_set_up):
            return
        version = journal.read_version(path)
        is_empty = version[:2] in ("", "0-")
        if (is_emptied or is_empty) and len(self._started) < MAX_ENTRIES:
            self._started.add(path)
        if is_set_up and is_emptied and not is_empty and os.path.lexists(self._locate_claim(path)):
            self._recorded.add((path, "contents"))
            log, directory = self._places.find(path)
            backup = undo_log.back_up(path, directory, is_in_place=True, is_log=True)
            log.add(self._build_entry(path, "file", version=version, backup=backup))

    @guarded(Feature.FILE_ROLLBACK)
    def note_result(self, path: str, *, exists: bool) -> None:
        """Note that an operation has created or removed a path."""
        mark = self.mark
        for names in (mark.names, mark.missing, mark.surplus):
            names.pop(path, None)
        if exists and self.phase is TrackerPhase.TRAINING:
            mark.names[path] = True
            if len(mark.names) > _MAX_NAMES:
                mark.names.pop(next(iter(mark.names)), None)

    @guarded(Feature.FILE_ROLLBACK)
    def free_room(self, path: str, size: int) -> None:
        """Limit the backups, after the script has removed or replaced a file of `size` bytes."""
        if size > backups.SMALL_BYTES:
            directory = self._places.find(path).backups
            added = self._unchecked_bytes[directory] = self._unchecked_bytes.get(directory, 0) + size
            with suppress(OSError):
                if added > _UNCHECKED_SHARE * undo_log.measure_room(directory):
                    self._unchecked_bytes[directory] = 0
                    undo_log.limit_backups(directory)

    @guarded(Feature.FILE_ROLLBACK)
    def clear_path(self, path: str) -> None:
        """Make way for a new path, if an earlier attempt has created it."""
        if self.mark.surplus.pop(path, False) or self.phase is TrackerPhase.SEEKING:
            with suppress(OSError):
                if self.phase is TrackerPhase.SEEKING:
                    for name in (path, *restore.list_tree(path)):
                        self.record(name, None)
                restore.move_away(path, self._locate_undone)

    def _note_rewrite(self, path: str) -> None:
        if self._awaited:
            self._awaited.discard(_get_kind(path))

    def _build_entry(self, path: str, kind: Kind, **fields: Any) -> Entry:
        call = self.mark.call if self.phase is TrackerPhase.TRAINING else ""
        return Entry(call=call, mark=self.mark.number if call else 0, step=self._step, path=path, kind=kind, **fields)

    def _record_length(self, path: str, kind: Kind) -> None:
        with suppress(OSError):
            log = self._places.find(path).log
            if journal.read_version(path) and len(log.entries) < MAX_ENTRIES:
                log.add(self._build_entry(path, kind, version=undo_log.measure(path)))

    def _claim_log(self, path: str) -> bool:
        """Return whether a log is the job's own, and tell later set-ups. Other programs may append to any other."""
        if path not in self._is_own and len(self._is_own) < MAX_ENTRIES:
            claim, root = self._locate_claim(path), self._places.root
            is_inside = root != os.sep and path.startswith(root)
            # A folder with a new date may have become a link since the script has opened the file.
            is_started = path in self._started or path in map(os.path.realpath, list(self._started)[:_MAX_NAMES])
            self._is_own[path] = is_inside or is_started or os.path.lexists(claim)
            if self._is_own[path]:
                with suppress(OSError):
                    claim.parent.mkdir(parents=True, exist_ok=True)
                    claim.touch()
        return self._is_own.get(path, False)

    def _locate_claim(self, path: str) -> Path:
        digest = hashlib.sha256(os.fsencode(path.removeprefix(self._places.root))).hexdigest()[:24]
        return self._places.find(path).backups / f"claim-{digest}"

    # Marks

    @override
    def begin(self, attempt: str, step: int, add_note: Callable[[str], object], *, is_restored: bool) -> None:
        self.mark = Mark(call=attempt)
        self._step = self._undone_step = step
        self._add_note = add_note
        self._enter(TrackerPhase.SEEKING if is_restored else TrackerPhase.TRAINING)
        with guard(Feature.FILE_ROLLBACK):
            self.on_begin()

    def _enter(self, phase: TrackerPhase) -> None:
        self.phase = phase
        self._recorded = set()

    @override
    def end_step(self, step: int) -> None:
        self._step, self._has_stepped = step, True
        if self.phase is TrackerPhase.SEEKING:
            self._enter(TrackerPhase.TRAINING)

    @override
    def take_mark(self) -> str:
        mark = self.mark
        self._flush_in_time()  # First, because a writer's thread appends the rows from before the mark.
        mark.number += 1
        self._recorded = set()
        with guard(Feature.FILE_ROLLBACK):
            open_paths = {*self._list_streams().values(), *self.closed_logs}
            mark.open_paths = sorted(path for path in open_paths - self._rewritten if not path.endswith(_DOCUMENTS))
            if self.phase is TrackerPhase.TRAINING and (open_paths or self._has_entries()):
                self._measure_in_time(then=self._prune)
            mark.world_size = int(os.environ.get("WORLD_SIZE", "1"))
            mark.uses_volume = any(path.startswith(self._places.root) for path in (*mark.names, *self._is_own))
        return json.dumps({name: getattr(mark, name) for name in Mark.__slots__})

    @override
    def note_checkpoint(self) -> None:
        self.mark.checkpoints = [*self.mark.checkpoints, self.mark.number][-_MAX_CHECKPOINTS:]

    def _has_entries(self) -> bool:
        return any(log.entries for log in list(self._places.logs.values()))

    def _list_streams(self) -> dict[IO[Any], str]:
        found = {}
        for reference in list(self.streams.data):  # type: ignore[attr-defined]  # Another thread may add one.
            with suppress(OSError, ValueError):
                if (stream := reference()) is not None:
                    found[stream] = str(Path(f"/proc/self/fd/{stream.fileno()}").readlink())
        return found

    def _flush_in_time(self) -> None:
        failed = []

        def flush() -> None:
            flush_writers()
            for stream, path in self._list_streams().items():
                try:
                    # A blocked write would keep the process from being killed.
                    if (path.startswith(self._places.root) and is_volume_hanging()) or _is_disk_full(stream):
                        failed.append(path)
                    else:
                        stream.flush()
                except OSError:
                    failed.append(path)
                except ValueError:  # Another thread has closed it.
                    pass

        self._is_flushed = self._flushes.run(flush) and not failed
        if not self._is_flushed:
            self._add_note(
                "the script's logs could not be flushed for a snapshot, because their volume was slow or full. "
                "A failure at such a time can lose their last rows"
            )

    def _measure_in_time(self, then: Callable[[], object] = lambda: None) -> None:
        """Record the lengths of the open tables. A length that is measured late could cut a row in two."""
        is_late = not self._is_flushed

        @guarded(Feature.FILE_ROLLBACK)
        def measure() -> None:
            for path in set(self._list_streams().values()):
                if path.startswith(self._places.root) and is_volume_hanging():
                    continue
                if self._claim_log(path) and restore.is_table(path) and not is_late:
                    self._record_length(path, "flushed")
            if not is_volume_hanging():
                then()

        self._flushes.run(measure)
        is_late = True

    def _prune(self) -> None:
        mark = self.mark
        checkpoints = [0, *mark.checkpoints][-_RECENT_CHECKPOINTS:]
        # A mark is taken before it goes into a checkpoint, so any restored mark may belong to a checkpoint.
        restored = [number for number in mark.restored[-_RECENT_CHECKPOINTS:] if number > checkpoints[0]]
        recent = {mark.number - age for age in range(_RECENT_MARKS)} | {*checkpoints, *restored}
        older = {*mark.checkpoints, *mark.restored}
        for log in list(self._places.logs.values()):
            log.rewrite(partial(undo_log.select_needed, call=mark.call, recent=recent - {0}, older=older))
            log.rewrite(partial(self._settle_undone, is_last=False))
        for directory in list(self._places.backup_directories):
            undo_log.limit_backups(directory)

    @override
    def end(self, error: BaseException | None) -> None:
        was_training = self.phase is TrackerPhase.TRAINING
        self._enter(TrackerPhase.OUTSIDE)
        self._add_note = logger.warning
        self.closed_logs.clear()
        with guard(Feature.FILE_ROLLBACK):
            if was_training and error is not None:
                # The script may test for a path before it creates it. The next attempt must not fail in the same way.
                words = re.findall(r"[\w.=+-]*\w", str(error))
                kinds = {_get_kind(path) for path in self.mark.surplus if Path(path).name in words}
                for path in [path for path in self.mark.surplus if _get_kind(path) in kinds]:
                    self.clear_path(path)
            elif was_training:
                for log in list(self._places.logs.values()):
                    log.rewrite(self._release_entries)

    def _release_entries(self, entries: list[Entry]) -> list[Entry]:
        """Free the backups after the last step. Later changes are not recorded, so no path may go back any more."""
        entries = self._settle_undone(entries, is_last=True)
        own = [e for e in entries if e.call == self.mark.call and e.kind not in (*LENGTHS, "undone")]
        return [e for e in entries if e.call not in ("", self.mark.call)] + _make_lenient(own)

    # Rollback

    @override
    def roll_back(self, mark: str, group: Group) -> None:
        if self.phase is not TrackerPhase.SEEKING:
            return
        self._flush_in_time()
        if mark:
            self.mark = Mark(**json.loads(mark))
            self.mark.restored = [*self.mark.restored, self.mark.number][-_MAX_CHECKPOINTS:]
        own = self._read_entries(group) or {}
        lenient = self._apply(own, group) if group.all_reduce_max([bool(own)])[0] else []
        self._enter(TrackerPhase.TRAINING)
        self._continue(own.keys(), lenient)

    @guarded(Feature.FILE_ROLLBACK)
    def _read_entries(self, group: Group) -> dict[Entry, int]:
        """Return the entries from the mark on, each with the pod that sees its path, or -1 if all pods do."""
        mark, places = self.mark, self._places
        ranks = range(group.rank, max(mark.world_size, group.world_size), group.world_size)
        if not places.read_logs(ranks, can_wait=mark.uses_volume):
            logger.warning("the volume does not answer, so any files of the repeated steps stay as they are")
            mark.call = os.urandom(8).hex()  # The entries there must not be taken for the entries of later marks.
        found = {}
        for (is_on_volume, _), log in list(places.logs.items()):
            is_shared = is_on_volume and not env.has_private_job_dir(os.environ)
            for entry in log.entries:
                # The step comes first, because an attempt that went back further has used the same numbers again.
                is_later = entry.call == mark.call and (entry.step, entry.mark) >= (self._step, mark.number)
                if (is_later or not entry.call) and entry.kind != "undone":
                    found[entry] = -1 if is_shared else group.rank // group.local_world_size
        return found

    def _apply(self, own: dict[Entry, int], group: Group) -> list[Entry]:
        """Roll back the paths that this rank changed first, and return the paths that stay. Collective."""
        pod = group.rank // group.local_world_size
        first = [(entry, own[entry]) for entry in restore.select_first(own)]
        ranks = group.all_gather(_RankChanges(entries=first, open_paths=[*self._list_streams().values()]))
        visible = [entry for rank in ranks for entry, scope in rank.entries if scope in (-1, pod)]
        entries = [entry for entry in restore.select_first(visible) if entry in own]
        lacks_backups, self._undone_step = group.all_reduce_max(
            [any(map(restore.is_missing, entries)), max([self._step, *(entry.step for entry in own)])]
        )
        if lacks_backups:
            self._add_note(
                "the earlier versions of some of the script's files were not kept, so repeated steps find the newer "
                "files. That matters only if they read them. A volume with more free space may prevent it"
            )
        open_paths = {path for rank in ranks for path in rank.open_paths}
        changed = {entry.path for entry in visible}
        locate = partial(self._locate_undone, recorded=changed)
        rollback = restore.Rollback(entries, open_paths, locate, is_complete=not lacks_backups)
        for action in (rollback.remove_new_files, rollback.remove_new_folders, rollback.put_back, rollback.cut_tables):
            group.barrier()
            with guard(Feature.FILE_ROLLBACK):
                action()
        group.barrier()
        for stream, path in self._list_streams().items():
            if path in changed:
                with suppress(OSError, ValueError):
                    stream.seek(0, os.SEEK_END)
        return rollback.lenient

    @guarded(Feature.FILE_ROLLBACK)
    def _continue(self, applied: Iterable[Entry], lenient: list[Entry]) -> None:
        """Forget the changes that were undone, and prepare for the repetition of the others."""
        mark, done = self.mark, set(applied)
        # They are needed again if this attempt fails too.
        again = {
            old: replace(new, call=mark.call, mark=mark.number)
            for old, new in zip(lenient, _make_lenient(lenient), strict=True)
        }
        for log in list(self._places.logs.values()):
            log.rewrite(lambda entries: [again.get(e, e) for e in entries if e in again or e not in done])
            log.rewrite(self._keep_skipped_files)
            self._awaited.update(_get_kind(entry.path) for entry in log.entries if entry.kind == "undone")
        expected = [*mark.names, *mark.missing, *(entry.path for entry in lenient if entry.kind not in NEW)]
        unexpected = [*mark.surplus, *(entry.path for entry in lenient if entry.kind in NEW)]
        mark.missing = {path: True for path in expected if not os.path.lexists(path)}
        mark.surplus = {path: True for path in unexpected if os.path.lexists(path)}
        gone = (mark.names.keys() & mark.missing.keys()) - {entry.path for entry in lenient}
        if lost := [path for path in gone if journal.is_state(path) and not path.startswith(self._places.root)]:
            self._add_note(
                f"files that the script wrote before the restored step are gone, such as {min(lost)}. "
                "Only files on a volume survive the loss of a pod"
            )
        open_paths = set(self._list_streams().values())
        self.closed_logs = {path for path in mark.open_paths if path not in open_paths and ".tfevents." not in path}
        if open_paths:
            self._measure_in_time()
        for listener in self.on_rollback:
            listener()

    def _keep_skipped_files(self, entries: list[Entry]) -> list[Entry]:
        """Keep the files that a return to an older mark has undone, if the job now skips their steps."""
        mark = self.mark
        undone = [e for e in entries if e.kind == "undone" and e.call == mark.call]
        skipped = [e for e in undone if 0 < e.mark < mark.number and e.mark not in mark.restored]
        for entry in skipped:
            if entry.is_lenient or entry.path in mark.names:
                with suppress(OSError):
                    _return_undone(entry)
        if skipped:
            self._add_note(
                "the job continues from a later step than its previous recovery did, so some of the script's files "
                "may be outdated. Their newer versions are in the folders undone-* in logs/saves or .disttrain-*"
            )
        forgotten = set(skipped)
        return [entry for entry in entries if entry not in forgotten]

    def _locate_undone(self, path: str, recorded: Collection[str] | None = None) -> Path:
        log, directory = self._places.find(path)
        archive = directory.with_name(backups.get_archive("undone", journal.get_group()).name)
        target = restore.find_free_name(archive / path.removeprefix(self._places.root).lstrip(os.sep))
        step = max(self._undone_step, self._step)
        self._awaited.add(_get_kind(path))
        number = max(self.mark.restored, default=0)
        entry = Entry(call=self.mark.call, mark=number, step=step, path=path, kind="undone", backup=str(target))
        log.add(replace(entry, is_lenient=recorded is not None and path not in recorded))
        return target

    def _settle_undone(self, entries: list[Entry], *, is_last: bool) -> list[Entry]:
        """Once their steps are repeated, delete the undone files that have successors, and put the others back."""
        due = {e for e in entries if e.kind == "undone" and e.call == self.mark.call}
        due = {entry for entry in due if is_last or entry.step + 1 < self._step}
        for entry in due:
            with suppress(OSError):
                if entry.is_lenient or _get_kind(entry.path) in self._awaited or entry.step > self._step:
                    _return_undone(entry)
                elif entry.path.startswith(self._places.root) or not restore.is_table(entry.path):
                    Path(entry.backup).unlink()  # A table elsewhere may have the rows of other jobs.
                os.removedirs(Path(entry.backup).parent)
        return [entry for entry in entries if entry not in due] if due else entries


def _return_undone(entry: Entry) -> None:
    if not os.path.lexists(entry.path) and os.path.lexists(entry.backup):
        shutil.move(entry.backup, restore.find_free_name(Path(entry.path)))


def _is_disk_full(stream: IO[Any]) -> bool:
    """Return whether a flush would fail, in which a text file may drop its buffer."""
    space = os.fstatvfs(stream.fileno())
    return bool(space.f_blocks) and not space.f_bavail


def _make_lenient(entries: Iterable[Entry]) -> list[Entry]:
    return [replace(entry, backup="", is_lenient=True) for entry in entries]


def _get_kind(path: str) -> str:
    return journal.get_kind(path.partition(".tfevents.")[0])  # The rest of that name has the host in it.


TRACKER = FileTracker()
