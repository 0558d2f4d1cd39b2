"""The process that writes one revision of a git repository to a tar file.

    python -m disttrain_runtime.agent.preparation.git_main REPOSITORY REVISION CREDENTIALS OUTPUT

CREDENTIALS is a directory with the keys of a Secret, or empty. The directory OUTPUT receives `source.tar` and `commit`.
After a failure, the last line of the output is the cause. The process uses Dulwich, because images often have no git.
"""

from __future__ import annotations

import io
import os
import re
import stat
import sys
import tarfile
import tempfile
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from disttrain_runtime.bundle.packages import prefer_bundled_git

ARCHIVE = "source.tar"
COMMIT = "commit"
_DEFAULT_USER = "x-access-token"
"""GitHub requires this name for the tokens of apps. For personal tokens, the common servers accept any name."""
_TIMEOUT_SECONDS = b"60"
_RETRY_SECONDS = (1, 4, 10)
_COMMIT_ID = re.compile(r"[0-9a-f]{7,40}")
_LFS_POINTER = b"version https://git-lfs."


class _RevisionNotFound(Exception):
    """The repository has no such branch, tag or commit."""


def main(repository: str, revision: str, credentials: str, output: str) -> None:
    """Write the revision to `output`, or exit with a message."""
    prefer_bundled_git()
    try:
        from dulwich.client import HTTPUnauthorized
        from dulwich.errors import GitProtocolError, NotGitRepository
    except ImportError as error:
        sys.exit(f"{error}. Run {sys.executable} -m pip install dulwich")
    access = "Check the Secret's token" if credentials else "If it is private, set spec.source.git.secretName"
    for delay in (*_RETRY_SECONDS, None):
        try:
            return _export(repository, revision, Path(credentials) if credentials else None, Path(output))
        except HTTPUnauthorized:
            sys.exit(f"the server denied access. {access}")
        except NotGitRepository:
            sys.exit(f"there is no such repository. Check the URL. {access}")
        except _RevisionNotFound:
            sys.exit(f"it has no branch, tag or commit named {revision}. Check spec.source.git.revision")
        except (GitProtocolError, OSError) as error:
            cause = " ".join(str(error).split())
            if delay is None:
                sys.exit(f"{cause}. Check that pods can reach the server")
            print(f"retrying in {delay} s: {cause}", flush=True)
            time.sleep(delay)
    return None


def _export(repository: str, revision: str, credentials: Path | None, output: Path) -> None:
    from dulwich.objects import Tag
    from dulwich.repo import Repo

    client, path = _connect(repository, credentials)
    with Repo.init_bare(tempfile.mkdtemp(dir=output)) as clone:
        commit = clone[_fetch(client, path, clone, revision)]
        while isinstance(commit, Tag):
            commit = clone[commit.object[1]]
        _write_archive(clone, commit, output / ARCHIVE)
        (output / COMMIT).write_bytes(commit.id)


def _connect(repository: str, credentials: Path | None) -> tuple[Any, str]:
    from dulwich.client import get_transport_and_path
    from dulwich.config import ConfigDict

    config = ConfigDict()
    login = {}
    config.set((b"http",), b"timeout", _TIMEOUT_SECONDS)
    if credentials is not None and (credentials / "ca.crt").exists():
        config.set((b"http",), b"sslCAInfo", os.fsencode(credentials / "ca.crt"))
    if credentials is not None and (credentials / "password").exists():
        user = (credentials / "username").read_text().strip() if (credentials / "username").exists() else ""
        login = {"username": user or _DEFAULT_USER, "password": (credentials / "password").read_text().strip()}
    client, path = get_transport_and_path(repository, config=config, **login)
    return client, path


def find_reference(references: Mapping[bytes, bytes | None], revision: str) -> bytes | None:
    """Return the object that a name refers to. As in git, a tag takes precedence over a branch."""
    names = (f"{prefix}{revision}".encode() for prefix in ("", "refs/", "refs/tags/", "refs/heads/"))
    return next(filter(None, map(references.get, names)), None)


def _fetch(client: Any, path: str, clone: Any, revision: str) -> Any:
    """Fetch a revision, without its history if possible, and return the ID of its commit or tag."""
    from dulwich.errors import GitProtocolError
    from dulwich.objects import Commit

    def fetch(wanted: list[bytes], depth: int | None) -> None:
        client.fetch(path, clone, determine_wants=lambda *_, **__: wanted, depth=depth)

    references = client.get_refs(path).refs
    if (found := find_reference(references, revision)) is not None:
        fetch([found], 1)
        return found
    if not _COMMIT_ID.fullmatch(revision.lower()):
        raise _RevisionNotFound
    prefix = revision.lower().encode()
    if len(prefix) == 40:
        try:
            fetch([prefix], 1)
            if prefix in clone.object_store:
                return prefix
        except (GitProtocolError, KeyError):
            pass  # Some servers provide only the commits that they advertise.
    tips = {
        i for name, i in references.items() if name.startswith((b"refs/heads/", b"refs/tags/")) and b"^" not in name
    }
    fetch(sorted(tips), None)
    matches = {i for i in clone.object_store if i.startswith(prefix) and isinstance(clone[i], Commit)}
    if len(matches) != 1:
        raise _RevisionNotFound
    return matches.pop()


def _write_archive(clone: Any, commit: Any, path: Path) -> None:
    from dulwich.object_store import iter_tree_contents
    from dulwich.objects import S_ISGITLINK

    with tarfile.open(path, "w") as tar:
        for entry in iter_tree_contents(clone.object_store, commit.tree):
            member = tarfile.TarInfo(os.fsdecode(entry.path))
            data = b""
            if S_ISGITLINK(entry.mode):
                print(f"warning: {member.name} is empty, because submodules are not fetched")
                member.type = tarfile.DIRTYPE
            elif stat.S_ISLNK(entry.mode):
                member.type, member.linkname = tarfile.SYMTYPE, os.fsdecode(clone[entry.sha].data)
            else:
                data = clone[entry.sha].data
                member.size, member.mode = len(data), stat.S_IMODE(entry.mode)
            if data.startswith(_LFS_POINTER):
                print(f"warning: {member.name} is only a pointer, because Git LFS files are not fetched")
            tar.addfile(member, io.BytesIO(data))


if __name__ == "__main__":
    main(*sys.argv[1:])
