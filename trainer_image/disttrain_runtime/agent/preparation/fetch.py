"""Fetches `spec.source` into an empty directory: from an uploaded archive, a git repository or a ConfigMap."""

from __future__ import annotations

import hashlib
import io
import json
import sys
import tempfile
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from disttrain_contract import env, paths
from disttrain_contract.agent_protocol import Preparation
from disttrain_contract.env import SourceConfig
from disttrain_runtime.agent.preparation import git_main
from disttrain_runtime.agent.preparation.errors import SourceError
from disttrain_runtime.agent.preparation.files import EXECUTABLE, Listing, TreeWriter, hash_file, unpack_archive
from disttrain_runtime.agent.preparation.process import run_program

_POLL_SECONDS = 1.0


@dataclass(frozen=True, slots=True)
class FetchedSource:
    """A complete copy of the source that no program has used yet."""

    root: Path
    files: Listing
    digest: str
    """The digest of an uploaded archive, or else of the files. Commits with the same files have the same digest."""
    commit: str = ""


@dataclass(frozen=True, slots=True)
class SourceFetcher:
    """Fetches the source of one job.

    Attributes:
        source: The source to fetch.
        job_dir: The job's directory.
        environment: The container's environment.
        report: Called whenever the activity changes.
    """

    source: SourceConfig
    job_dir: Path
    environment: Mapping[str, str]
    report: Callable[[Preparation], None]

    def fetch(self, root: Path) -> FetchedSource:
        """Fill the empty directory `root`. Raises `SourceError`, or OSError if the volume fails."""
        if self.source.archive:
            return self._fetch_archive(root)
        return self._fetch_repository(root) if self.source.repository else self._fetch_config_map(root)

    def _fetch_archive(self, root: Path) -> FetchedSource:
        self.report(Preparation(activity="unpacking the source"))
        path = Path(paths.source_archive(PurePosixPath(self.job_dir), self.source.archive))
        if not path.is_file():
            raise SourceError(
                f"the archive of spec.source is not on the volume at {path}. It belongs to one job name on one claim, "
                "and `disttrain run` uploads it. For a manifest that is applied with kubectl, use spec.source.git or "
                "spec.source.configMap"
            )
        with path.open("rb") as archive:
            if (digest := hash_file(archive)) != self.source.archive:
                raise SourceError(f"the archive {path} is damaged: its SHA-256 digest is {digest}. Upload it again")
            archive.seek(0)
            return FetchedSource(root, unpack_archive(archive, root), f"sha256:{digest}")

    def _fetch_repository(self, root: Path) -> FetchedSource:
        source = self.source
        revision = self.source.revision or "HEAD"
        credentials = ""
        if source.secret:
            keys = self._wait_for_keys(f"Secret {source.secret}")
            if keys.keys().isdisjoint({"password", "ca.crt"}):
                raise SourceError(
                    f"Secret {source.secret} has the keys {', '.join(keys)}, but spec.source.git needs an access token "
                    "in the key password"
                )
            credentials = str(self._mount)
        self.report(Preparation(activity=f"fetching {revision} from {source.repository}"))
        with tempfile.TemporaryDirectory() as output:
            command = [sys.executable, "-m", git_main.__name__, source.repository, revision, credentials, output]
            code, lines = run_program(command, self.environment)
            if code != 0:
                cause = lines[-1] if lines else f"exit code {code}"
                raise SourceError(f"cannot fetch {source.repository}: {cause}", "\n".join(lines[:-1]))
            with Path(output, git_main.ARCHIVE).open("rb") as archive:
                files = unpack_archive(archive, root)
            return FetchedSource(root, files, _hash_listing(files), Path(output, git_main.COMMIT).read_text())

    def _fetch_config_map(self, root: Path) -> FetchedSource:
        keys = self._wait_for_keys(f"ConfigMap {self.source.config_map}")
        writer = TreeWriter(root)
        self.report(Preparation(activity=f"copying ConfigMap {self.source.config_map}"))
        for name, content in keys.items():
            writer.add_file(name, io.BytesIO(content), is_executable=content.startswith(b"#!"))
        files = writer.finish()
        return FetchedSource(root, files, _hash_listing(files))

    @property
    def _mount(self) -> Path:
        return Path(self.environment.get(env.SOURCE_MOUNT, paths.SOURCE_MOUNT))

    def _wait_for_keys(self, name: str) -> dict[str, bytes]:
        """Return the keys of the mounted object. The mount is optional, so that later pods start without the object."""
        while not (keys := read_keys(self._mount)):
            activity = f"{name} does not exist or is empty. If you create it, the pod sees it within two minutes"
            self.report(Preparation(activity=activity, is_blocked=True))
            time.sleep(_POLL_SECONDS)
        return keys


def hash_config_map(mount: Path) -> str:
    """Return the digest that a copy of a mounted ConfigMap would have, or an empty string if it has no keys."""
    files = {
        name: hashlib.sha256(content).hexdigest() + (EXECUTABLE if content.startswith(b"#!") else "")
        for name, content in read_keys(mount).items()
    }
    return _hash_listing(files) if files else ""


def read_keys(mount: Path) -> dict[str, bytes]:
    """Read one version of a ConfigMap or a Secret. The kubelet updates it by replacing the link `..data`."""
    directory = (mount / "..data").resolve() if (mount / "..data").exists() else mount
    try:
        keys = {path.name: path.read_bytes() for path in sorted(directory.iterdir()) if not path.name.startswith("..")}
    except FileNotFoundError:
        return {}
    # The kubelet deletes the files of a version that it has replaced.
    return keys if directory in (mount, (mount / "..data").resolve()) else {}


def _hash_listing(files: Listing) -> str:
    return "sha256:" + hashlib.sha256(json.dumps(files, sort_keys=True).encode()).hexdigest()
