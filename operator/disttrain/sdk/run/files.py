"""Selects the files of a directory that a run uploads, and records why each of the others is left out.

The first of these that matches an entry decides: `--exclude`, `--include`, .disttrainignore, .gitignore. As in git,
.gitignore does not apply to tracked files. Credentials, caches and virtual environments are left out unless `--include`
or a `!` line of .disttrainignore names them.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path, PurePosixPath

from disttrain.sdk.errors import BadInput
from disttrain.sdk.run.ignore import (
    CREDENTIAL_PATTERNS,
    GENERATED_PATTERNS,
    Rule,
    find_default_match,
    find_last_match,
    parse_rules,
)
from disttrain.sdk.run.inspection import TrackedFiles, has_credentials
from disttrain.sdk.user_files import read_lines

IGNORE_FILE = ".disttrainignore"
CREDENTIALS = "it may contain credentials"
OUTSIDE_LINK = "it is a link that leads out of the directory"
_DIRECTORY_MARKERS = {
    "pyvenv.cfg": "it is a virtual environment",
    "conda-meta": "it is a conda environment",
    ".disttrain": "it is the output directory of a local run",
}


class EntryKind(Enum):
    """The kinds of entry that an archive can contain."""

    FILE = auto()
    DIRECTORY = auto()
    LINK = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class Entry:
    """A file, directory or link to upload.

    Attributes:
        name: Its path in the archive.
        content: For a file, its location on this machine or its bytes.
        size: For a file, its size in bytes.
        target: For a link, a relative path that stays inside the archive.
    """

    name: str
    kind: EntryKind
    content: Path | bytes = b""
    size: int = 0
    is_executable: bool = False
    target: str = ""


@dataclass(frozen=True, slots=True)
class FileSelection:
    """The entries to upload, sorted by name, and the reason for each file or directory that is left out."""

    entries: tuple[Entry, ...]
    left_out: Mapping[str, str]
    notices: tuple[str, ...] = ()

    @property
    def files(self) -> list[Entry]:
        """The entries other than directories."""
        return [entry for entry in self.entries if entry.kind is not EntryKind.DIRECTORY]

    @property
    def size(self) -> int:
        """The total size in bytes, before compression."""
        return sum(entry.size for entry in self.entries)

    def find_reason(self, name: str) -> str | None:
        """Return why a relative path is left out, or None if it is not. Links in the upload are followed."""
        links = {entry.name: entry.target for entry in self.entries if entry.kind is EntryKind.LINK}
        path = PurePosixPath(name)
        if link := next((parent for parent in (path, *path.parents) if str(parent) in links), None):
            target = link.parent / links[str(link)] / path.relative_to(link)
            path = PurePosixPath(os.path.normpath(target).replace(os.sep, "/"))
        return next((self.left_out[str(p)] for p in (path, *path.parents) if str(p) in self.left_out), None)


def select_files(
    directory: Path | None,
    *,
    include: Sequence[str] = (),
    exclude: Sequence[str] = (),
    extra_files: Mapping[str, bytes] | None = None,
) -> FileSelection:
    """Return the files to upload.

    Args:
        directory: The directory, or None for only the extra files.
        include: Patterns of entries to upload although a rule leaves them out.
        exclude: Patterns of further entries to leave out.
        extra_files: The content of further files, which replace the files of the same name.

    Raises:
        BadInput: A directory or an ignore file cannot be read, or the name of an extra file leaves the archive.
    """
    entries: dict[str, Entry] = {}
    left_out: dict[str, str] = {}
    tracked = TrackedFiles()
    if directory is not None:
        try:
            walker = _Walker(directory.resolve(strict=True), include, exclude, tracked)
            entries = {entry.name: entry for entry in walker.walk()}
        except OSError as error:
            raise describe_read_error(error) from error
        left_out = walker.left_out
    for name, content in (extra_files or {}).items():
        path = PurePosixPath(name)
        if path.is_absolute() or ".." in path.parts or not path.parts:
            raise BadInput(f"the name {name!r} of an extra file must be a relative path without '..'")
        entries[str(path)] = Entry(name=str(path), kind=EntryKind.FILE, content=content, size=len(content))
        left_out.pop(str(path), None)
    ordered = tuple(entries[name] for name in sorted(entries))
    return FileSelection(ordered, dict(sorted(left_out.items())), tuple(tracked.problems))


def describe_read_error(error: OSError) -> BadInput:
    """Return the error for a file or directory of the upload that cannot be read."""
    return BadInput(
        f"cannot read {error.filename}: {error.strerror}", hint=f"make it readable, or add it to {IGNORE_FILE}"
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class _Scope:
    """The rules that apply to the entries of one directory.

    Attributes:
        git: The rules of the .gitignore files, outermost first.
        own: The rules of the .disttrainignore files, outermost first.
        reason: Why the directory is left out, if it is read only to find entries that a rule names.
        git_reason: Why git ignores the directory, if it is entered only because it has tracked files.
        follows_links: Whether `--include` names the directory or a parent.
        real_parents: The resolved paths of the directory and its parents, which reveal a cycle of links.
    """

    git: tuple[Rule, ...] = ()
    own: tuple[Rule, ...] = ()
    reason: str | None = None
    git_reason: str | None = None
    follows_links: bool = False
    real_parents: tuple[Path, ...] = ()


class _Walker:
    """Walks a directory once. It does not enter a directory that is left out, unless a rule names something in it."""

    def __init__(self, root: Path, include: Sequence[str], exclude: Sequence[str], tracked: TrackedFiles) -> None:
        self._root = root
        self._tracked = tracked
        base = root.as_posix()
        self._include = parse_rules(map(_anchor_pattern, include), base, "in --include")
        self._exclude = parse_rules(map(_anchor_pattern, exclude), base, "in --exclude")
        self._credentials = parse_rules(CREDENTIAL_PATTERNS, base, "")
        self._generated = parse_rules(GENERATED_PATTERNS, base, "by default")
        self.left_out: dict[str, str] = {}

    def walk(self) -> Iterator[Entry]:
        parents = _list_project_parents(self._root)
        scope = _Scope()
        top = parents[0] if parents else self._root
        if parents:
            self._tracked.add_repository(top)
        scope = replace(scope, git=self._read_rules(top / ".git/info/exclude", top))
        for parent in parents:
            scope = self._add_rules(scope, parent)
        return self._walk_directory(self._root, scope)

    def _walk_directory(self, directory: Path, scope: _Scope) -> Iterator[Entry]:
        self._tracked.add_repository(directory)
        scope = replace(self._add_rules(scope, directory), real_parents=(*scope.real_parents, directory.resolve()))
        for path in sorted(directory.iterdir(), key=str):
            yield from self._visit(path, scope)

    def _visit(self, path: Path, scope: _Scope) -> Iterator[Entry]:
        text = path.as_posix()
        name = text.removeprefix(self._root.as_posix()).removeprefix("/")
        # os.path does not raise for a link whose target is unreadable or a loop.
        is_link = path.is_symlink()
        is_directory = os.path.isdir(path)  # noqa: PTH112
        if rule := find_last_match(self._exclude, text, is_directory=is_directory):
            self.left_out[name] = f"it matches {rule.description}"
            return
        included = find_last_match(self._include, text, is_directory=is_directory)
        own = find_last_match(scope.own, text, is_directory=is_directory)
        override = included or (own if own is not None and own.is_negated else None)
        is_named = override is not None and override.is_specific
        reason = git_reason = None
        if not override:
            reason = scope.reason or _describe_match(own, scope, text, is_directory)
            if reason and not (scope.reason or own) and self._tracked.contains(path):
                git_reason, reason = reason, None
        is_searched = is_directory and self._is_searched(text, scope)
        default = self._find_default(path, is_directory) if reason is None or is_searched else None
        if default and not (override and (override.can_name_credentials if default == CREDENTIALS else is_named)):
            reason = default
            is_searched = is_directory and self._is_on_named_path(text, scope)
        elif reason and not scope.reason and self._has_credential_name(text, is_directory):
            reason = CREDENTIALS  # It gets a notice although an ignore file lists it, because the script may need it.
        if is_link and not (is_named or included or scope.follows_links or self._is_inside(path)):
            reason = reason or OUTSIDE_LINK
            is_searched = is_directory and self._is_on_named_path(text, scope)
        inner = replace(scope, reason=reason, git_reason=git_reason)
        if is_named:  # Whoever names a directory wants its files, even if git ignores them too.
            inner = replace(inner, git=(), own=() if included else inner.own, follows_links=included is not None)
        if reason is None:
            yield from self._add(path, name, inner)
        elif is_searched and not (is_link and self._is_inside(path)) and (found := self._search(path, name, inner)):
            yield from (Entry(name=name, kind=EntryKind.DIRECTORY), *found)
        else:
            self.left_out[name] = reason

    def _add(self, path: Path, name: str, scope: _Scope) -> Iterator[Entry]:
        if path.is_symlink() and self._is_inside(path):
            target = Path(os.path.relpath(os.path.realpath(path), path.parent)).as_posix()
            yield Entry(name=name, kind=EntryKind.LINK, target=target)
        elif stat.S_ISREG((status := path.stat()).st_mode):
            is_executable = bool(status.st_mode & stat.S_IXUSR)
            yield Entry(name=name, kind=EntryKind.FILE, content=path, size=status.st_size, is_executable=is_executable)
        elif not stat.S_ISDIR(status.st_mode):
            self.left_out[name] = "it is not a regular file"
        elif path.resolve() in scope.real_parents:
            self.left_out[name] = "it is a link to a directory that contains it"
        else:
            yield Entry(name=name, kind=EntryKind.DIRECTORY)
            yield from self._walk_directory(path, scope)

    def _search(self, directory: Path, name: str, scope: _Scope) -> list[Entry]:
        """Return the entries that a rule keeps in a directory that is left out."""
        if directory.resolve() in scope.real_parents:
            return []
        outer = self.left_out
        self.left_out = {}
        found = list(self._walk_directory(directory, scope))
        self.left_out = outer | self.left_out if found else outer
        return found

    def _is_inside(self, link: Path) -> bool:
        return Path(os.path.realpath(link)).is_relative_to(self._root)

    def _is_searched(self, directory: str, scope: _Scope) -> bool:
        return any(not rule.is_anchored for rule in self._include) or self._is_on_named_path(directory, scope)

    def _is_on_named_path(self, directory: str, scope: _Scope) -> bool:
        rules = (*self._include, *(rule for rule in scope.own if rule.is_negated))
        return any(rule.is_anchored and rule.leads_through(directory) for rule in rules)

    def _find_default(self, path: Path, is_directory: bool) -> str | None:
        """Return why an entry is left out by default, or None."""
        text = path.as_posix()
        markers = _DIRECTORY_MARKERS if is_directory else {}
        if reason := next((why for marker, why in markers.items() if os.path.lexists(path / marker)), None):
            return reason
        if self._has_credential_name(text, is_directory):
            return CREDENTIALS
        if rule := find_default_match(self._generated, text, is_directory=is_directory):
            return f"{rule.glob} is left out by default"
        return CREDENTIALS if has_credentials(path) else None

    def _has_credential_name(self, path: str, is_directory: bool) -> bool:
        rule = find_default_match(self._credentials, path, is_directory=is_directory)
        return rule is not None and not rule.is_negated

    def _add_rules(self, scope: _Scope, directory: Path) -> _Scope:
        git = () if scope.follows_links else self._read_rules(directory / ".gitignore", directory)
        return replace(scope, git=scope.git + git, own=scope.own + self._read_rules(directory / IGNORE_FILE, directory))

    def _read_rules(self, file: Path, base: Path) -> tuple[Rule, ...]:
        if not file.is_file():
            return ()
        return parse_rules(read_lines(file), base.as_posix(), f"in {os.path.relpath(file, self._root)}")


def _describe_match(own: Rule | None, scope: _Scope, path: str, is_directory: bool) -> str | None:
    if own is None and scope.git_reason is not None:
        return scope.git_reason
    rule = own or find_last_match(scope.git, path, is_directory=is_directory)
    return None if rule is None or rule.is_negated else f"it matches {rule.description}"


def _anchor_pattern(pattern: str) -> str:
    """Turn `./data`, as a shell completes it, into `/data`."""
    return pattern[1:] if pattern.startswith("./") else pattern


def _list_project_parents(root: Path) -> list[Path]:
    """Return the parents whose ignore files apply, outermost first.

    These are the directories up to the root of the repository or, without a repository, the ones below the home
    directory.
    """
    chain = [root, *root.parents]
    top = next((index for index, directory in enumerate(chain) if os.path.lexists(directory / ".git")), None)
    if top is not None:
        return chain[top:0:-1]
    home = Path(os.path.expanduser("~"))  # noqa: PTH111 - Path.home() raises for a user without a home directory.
    return [parent for parent in reversed(root.parents) if not home.is_relative_to(parent)]
