"""The record that a rank's first start leaves for later starts of the program, in this job or one that continues it.

A restart of this script needs the seed and the name of the folder from the first start:

    out = Path("runs", time.strftime("%Y%m%d-%H%M%S"))
    out.mkdir(parents=True, exist_ok=True)
    train_set, test_set = random_split(data, [0.9, 0.1])  # The script sets no seed.
    for batch in DataLoader(train_set):
        ...

Only a process that trains in a `TrainingSession` leaves a record. Any other script starts anew, as under torchrun.
"""

from __future__ import annotations

import hashlib
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import partial
from pathlib import Path

from disttrain_contract import env, paths
from disttrain_contract.formats import encode_versioned, parse_versioned
from disttrain_runtime.instrumentation import records
from disttrain_runtime.system.volume_state import run_or_defer


@dataclass(slots=True, kw_only=True)
class SetUpRecord:
    """One execution of a program on one rank.

    Attributes:
        seed: The secret from which the seeds of the set-up are derived.
        job_uid: With `incarnation`, the last start that has reached training. That is 0 in a draft.
        absent: The paths that the first set-up has found to be missing or empty.
        created: The folders that it has created, and the files that it has created exclusively.
        callers: The names of the functions around the training loop.
        written: The version in which the last set-up has left each file that it has written.
        periods: When each set-up began and ended.
        num_calls: How many training calls the furthest start has begun.
        obstacle: See `ClearedFiles.obstacle`.
        is_finished: Whether the first training loop has ended.
    """

    seed: str
    job_uid: str = ""
    incarnation: int = 0
    absent: list[str] = field(default_factory=list)
    created: list[str] = field(default_factory=list)
    callers: list[str] = field(default_factory=list)
    written: dict[str, str] = field(default_factory=dict)
    periods: list[list[float]] = field(default_factory=list)
    num_calls: int = 0
    obstacle: str = ""
    is_finished: bool = False


class ProgramStart:
    """This process's start of a program.

    Attributes:
        record: The record of the earlier starts, or a new one.
        is_repeated: Whether an earlier start has had the same seed.
        is_new_job: Whether that start belonged to another job.
    """

    def __init__(self, command: Sequence[str], *, is_agents_child: bool) -> None:
        self._run = env.run_from_json(os.environ.get(env.RUN, "{}"))
        program = next((Path(word).name for word in command[1:] if not word.startswith("-")), "")
        digest = hashlib.sha256(os.fsencode(f"{self._run.stage} {program}")).hexdigest()[:12]
        self._name = f"set-up-{digest}-{records.get_rank()}"
        self._index = 0
        # A shell line may run one program several times.
        while (found := self._read()) and _is_in_use(found):
            self._index += 1
        self.is_new_job = found is not None and found.job_uid != records.get_job_uid()
        if found is not None and self.is_new_job and not self._continues_earlier_job(found.job_uid):
            found = None
        self.record = found or SetUpRecord(seed="")
        self.is_repeated = bool(self.record.incarnation)
        if self.is_repeated:
            return
        self.record.seed = os.urandom(32).hex()
        has_no_storage = env.JOB_DIR not in os.environ and self._run.resume_loops
        if has_no_storage and is_agents_child and (secret := os.environ.get(env.JOB_SECRET)):
            self.record.seed = hashlib.sha256(f"{self._name} {secret}".encode()).hexdigest()  # A new pod has no record.
            self.is_repeated = records.get_incarnation() > 1

    @property
    def may_reuse_names(self) -> bool:
        """Whether the set-up may take its first start's paths again. A refusal protects a finished job's results."""
        return not (self.is_new_job and self.record.is_finished)

    def save(self) -> None:
        """Write the record. An error of the volume does not fail the script."""
        self.record.incarnation = records.get_incarnation()
        self.save_draft()

    def discard_draft(self) -> None:
        """Remove the record if no start has reached training."""
        if not self.record.incarnation:
            with suppress(OSError):
                self._path.unlink()

    def save_draft(self) -> None:
        """Write the record during the first set-up, which may be killed after it has created a folder."""
        self.record.job_uid = records.get_job_uid()
        write = partial(records.replace_record, self._path, encode_versioned(asdict(self.record)).decode())
        with suppress(OSError):
            # Training must not begin with a seed that the next start would lack.
            run_or_defer(write) if self.is_repeated else write()

    @property
    def _path(self) -> Path:
        return records.get_records_directory() / f"{self._name}-{self._index}.json"

    def _read(self) -> SetUpRecord | None:
        try:
            return SetUpRecord(**parse_versioned(self._path.read_text()))
        except (OSError, ValueError, TypeError):
            return None

    def _continues_earlier_job(self, job_uid: str) -> bool:
        # Only a new job in a used directory needs these imports.
        from disttrain_runtime.checkpoint.job_success import has_succeeded
        from disttrain_runtime.run_record import resolve_policy

        job_dir = Path(os.environ[env.JOB_DIR])
        directory = job_dir / self._run.stage / paths.CHECKPOINTS
        has_state = self._run.checkpoint.remote or any(p.is_dir() for p in directory.glob(f"{paths.CALL_PREFIX}*/*"))
        policy = resolve_policy(self._run.checkpoint.resume, job_uid, partial(has_succeeded, job_dir))
        return bool(has_state) and policy != env.ResumePolicy.NEVER


def _is_in_use(record: SetUpRecord) -> bool:
    return (record.job_uid, record.incarnation) == (records.get_job_uid(), records.get_incarnation())


current: ProgramStart | None = None
"""None in a process that cannot be a rank."""
