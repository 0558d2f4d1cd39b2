"""Where the ranks' output goes: prefixed to our own standard output, and a copy of each rank's to the volume."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import PurePosixPath

from disttrain_contract.paths import log_file, stacks_file
from disttrain_runtime.agent.launch import SPARE, RankSpec
from disttrain_runtime.agent.writer import VolumeFiles, Writer, write_stdout


class Output:
    """Never blocks the event loop, never fails."""

    def __init__(self, job_directory: PurePosixPath | None, worker: int, on_room: Callable[[], None]) -> None:
        """`on_room` is called on another thread, when standard output takes more again."""
        self.incarnation = 0
        """Whose ranks are speaking."""
        self._directory, self._worker = job_directory, worker
        self._stdout = Writer("stdout", write_stdout, on_room)
        self._files = VolumeFiles(self.say)
        self._volume = Writer("volume-log", self._write_to_volume) if job_directory else None
        self.is_refused: Callable[[], bool] | None = None
        """Checks whether the job may not use the run on the volume. A refused job leaves that run's logs unchanged."""

    def _write_to_volume(self, path: str, data: bytes) -> None:
        """Runs on the writer's thread, because the check reads from a volume that may hang."""
        if (is_refused := self.is_refused) is not None and is_refused():
            return
        self.is_refused = None
        self._files.write(path, data)

    @property
    def full(self) -> bool:
        """Ranks should be kept from printing more."""
        return self._stdout.full

    def say(self, text: str) -> None:
        """A line of the agent's own."""
        self._stdout.put("", f"[agent] {text}\n".encode(errors="replace"))

    def lines(self, spec: RankSpec, lines: list[bytes]) -> None:
        """What a rank printed."""
        prefix = b"[spare] " if spec.rank == SPARE else b"[rank %d] " % spec.rank
        self._stdout.put("", b"".join(prefix + line + b"\n" for line in lines))
        if spec.rank == SPARE or self._volume is None or self._directory is None:
            return  # what it prints while it waits is no rank's log
        if not self._volume.full:
            path = log_file(self._directory, self.incarnation, spec.rank)
            self._volume.put(str(path), b"\n".join(lines) + b"\n")

    def stacks(self, text: str) -> str:
        """Of all local ranks, when one hangs or their group was ended while all waited: here, and in a file beside their logs. Says where
        a person finds them."""
        for line in text.splitlines():
            self.say(line)
        if self._volume is None or self._directory is None or self._volume.full:
            return "the pod's log"
        file = str(stacks_file(self._directory, self.incarnation, self._worker))
        self._volume.put(file, text.encode(errors="replace"))
        return f"{file} and the pod's log"

    def drain(self, timeout: float) -> None:
        """Blocks until all is written, but not for long: called once, at the end."""
        self._stdout.drain(timeout)
        if self._volume is not None:
            self._volume.drain(timeout)
