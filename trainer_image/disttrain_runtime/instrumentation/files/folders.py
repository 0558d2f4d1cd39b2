"""Joins an output folder that has a new date or number with the folder of the first start.

After a restart, this script would spread the files of one run over two folders:

    out = Path("runs", time.strftime("%Y%m%d-%H%M%S"))
    out.mkdir(parents=True, exist_ok=True)
    for epoch in range(epochs):
        train_epoch(model)
        torch.save(model.state_dict(), out / f"epoch-{epoch}.pt")

The new name becomes a symbolic link, because both are in use: restored variables have the first name, and the variables
of the set-up have the new one.
"""

from __future__ import annotations

import functools
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path, PurePath
from typing import Any

from disttrain_runtime.instrumentation.files import journal
from disttrain_runtime.instrumentation.files.cleared import ClearedFiles, list_files, lock_archive
from disttrain_runtime.rank.identity import remove_times
from disttrain_runtime.rank.script_calls import forwards_calls
from disttrain_runtime.system.patching import Feature, Patch, Scope

_MAX_LENGTH = 512
_MAX_FILES = 4096
_MAX_NAMES = 64
_CALL = "()"

_REMOVE_TREE = Patch("shutil:rmtree", feature=Feature.OUTPUT_FOLDERS, scope=Scope.PARENT)


def list_names(
    requested: Mapping[str, list[str]], variables: Iterable[tuple[str, Any]], began: float
) -> dict[str, str]:
    """Return the paths with nothing older than the set-up, and the dated names, by their call or variable."""
    names = {
        f"{caller}{_CALL}{i - len(paths)}": paths[i]
        for caller, paths in requested.items()
        for i in range(len(paths))[-8:]
    }
    for name, value in variables:
        if issubclass(type(value), str | PurePath) and 0 < len(text := str(value)) < _MAX_LENGTH and text.isprintable():
            is_dated = remove_times(text) != text and "://" not in text
            # Any other text may be a secret.
            if isinstance(value, PurePath) or (os.sep in text and (is_dated or os.path.lexists(Path(text).parent))):
                names[name] = os.path.abspath(text)  # noqa: PTH100 - a link must keep its name
            elif is_dated and os.sep not in text:
                names[name] = text
    root = journal.get_root()
    new = (
        (key, text)
        for key, text in names.items()
        if os.sep not in text
        or (not journal.is_log_or_cache(text.removeprefix(root) + os.sep) and is_new(Path(text), began))
    )
    return dict(islice(new, _MAX_NAMES))


def is_new(path: Path, began: float) -> bool:
    """Return whether a path is missing, or has only files from this set-up."""
    with suppress(OSError):
        files = list_files(path) if path.is_dir() else [path] if path.exists() else []
        return all(index < _MAX_FILES and file.lstat().st_mtime >= began for index, file in enumerate(files))
    return False


def find_pairs(earlier: Mapping[str, str], names: Mapping[str, str], saved: Iterable[str]) -> dict[Path, Path]:
    """Return the earlier path for each one that has another name in this start, given the files that were saved."""
    pairs = {}
    for key in sorted(earlier.keys() & names.keys()):
        old, new = earlier[key], names[key]
        if old == new or not (_CALL in key or journal.get_kind(old) == journal.get_kind(new) or _is_numbered(old, new)):
            continue
        paths = [(old, new)] if os.sep in old else [(path, path.replace(old, new)) for path in saved if old in path]
        for first, second in ((Path(first), Path(second)) for first, second in paths):
            if len(first.parts) == len(second.parts):
                while first.name == second.name != "":
                    first, second = first.parent, second.parent
                pairs[second] = first
    return dict(sorted(pairs.items()))


def _is_numbered(old: str, new: str) -> bool:
    return new.startswith(old) and new.removeprefix(old).strip("-_.() ").isdecimal()


def join(new: Path, old: Path, files: ClearedFiles) -> None:
    """Move the set-up's files to the earlier path, and leave a link. The files that it replaces are kept."""
    with lock_archive("folders"):
        old = old.resolve()
        if new.is_symlink() or new.resolve() == old:  # Another rank was faster.
            return
        new.parent.mkdir(parents=True, exist_ok=True)
        link = new.with_name(f".disttrain-{new.name}")
        link.unlink(missing_ok=True)
        link.symlink_to(os.path.relpath(old, new.parent.resolve()))  # If there are no links, nothing has been moved.
        try:
            for source in list(list_files(new)) if new.is_dir() else [new] if new.exists() else []:
                target = old / source.relative_to(new)
                files.prepare_write(str(target), is_in_place=False)
                if str(target) in files.lost:
                    raise FileExistsError(target)
                target.parent.mkdir(parents=True, exist_ok=True)
                source.replace(target)
            for parent, _, _ in os.walk(new, topdown=False):
                (old / Path(parent).relative_to(new)).mkdir(parents=True, exist_ok=True)
                Path(parent).rmdir()
            link.replace(new)
        finally:
            link.unlink(missing_ok=True)


def allow_removal(links: Iterable[Path]) -> None:
    """Let `shutil.rmtree`, which refuses a link, remove these folders."""
    _REMOVE_TREE.install(functools.partial(_remove_tree, set(links)))


@forwards_calls
def _remove_tree(links: set[Path], original: Callable[..., None], path: Any, *args: Any, **kwargs: Any) -> None:
    link = Path(os.fsdecode(path)).absolute()
    if link in links and link.is_symlink():
        path = link.resolve()
        link.unlink()
    original(path, *args, **kwargs)
