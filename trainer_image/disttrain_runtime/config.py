"""The configuration of one rank: its position in the group, its program and the place of its checkpoints.

It is read once, from the environment that the agent sets or from a command line, and is validated when
it is constructed.
"""

from __future__ import annotations

import argparse
import json
import re
import uuid
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

from disttrain_contract import env as contract
from disttrain_contract.combinations import world_size_errors
from disttrain_contract.decode import build, parse_object
from disttrain_contract.env import CheckpointConfig, EvaluationConfig, ResumePolicy, RunConfig, run_from_json
from disttrain_contract.remote import SCHEMES, URL_PATTERN
from disttrain_contract.rollback import RestoreRules
from disttrain_contract.state_source import StateSource
from disttrain_contract.strategy import StrategyConfig, strategy_from_json
from disttrain_runtime.errors import EntrypointError
from disttrain_runtime.run_record import REVISION_SEPARATOR, RunRecord, build_record

LOCAL_JOB = "local"
"""The job name and UID of a run that no operator started."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RankInfo:
    """The position of this process in its group, as in torchrun's environment variables."""

    rank: int = 0
    world_size: int = 1
    local_rank: int = 0
    local_world_size: int = 1
    """The number of ranks in this pod."""

    @classmethod
    def from_env(cls, env: Mapping[str, str]) -> RankInfo:
        """Read torchrun's variables. Without them, the process is a group of one."""
        rank = int(env.get("RANK", "0"))
        return cls(
            rank=rank,
            world_size=int(env.get("WORLD_SIZE", "1")),
            local_rank=int(env.get("LOCAL_RANK", "0")),
            local_world_size=int(env.get("LOCAL_WORLD_SIZE", "1")),
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class JobIdentity:
    """The job and incarnation that write checkpoints. Incarnations with a lower number are fenced."""

    job: str = LOCAL_JOB
    job_uid: str = LOCAL_JOB
    incarnation: int = 1
    revision: int = 0
    """See `Revision.number`."""
    is_updating: bool = False
    """See `Revision.is_pending`."""
    source: StateSource = StateSource.NEWEST
    """See `Membership.source`."""
    rules: RestoreRules = field(default_factory=RestoreRules)
    """See `Membership.rules`."""
    damaged_step: int = 0
    """See `Membership.damaged_step`."""
    desired_workers: int = 0
    """See `Membership.desired_workers`."""
    allows_batch_change: bool = False
    """See `Membership.allows_batch_change`."""
    record: RunRecord | None = field(default=None, compare=False)
    """The identity of the run."""

    @property
    def code_id(self) -> str:
        """Identifies the job and its revision, within which the code stays the same. See `run_record.is_update`."""
        return f"{self.job_uid}{REVISION_SEPARATOR}{self.revision}" if self.revision else self.job_uid

    def describe_run(self, run: RunConfig) -> RunRecord:
        """Return `record`, or without one the record of these settings."""
        return self.record or build_record(self.job_uid, run, {})


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerConfig:
    """The complete configuration of one rank."""

    rank_info: RankInfo
    identity: JobIdentity
    run: RunConfig
    job_dir: Path | None = None
    """The directory for checkpoints, or None if there is no volume."""
    report_fd: int | None = None
    """The descriptor for messages to the agent, or None if there is no agent."""

    def __post_init__(self) -> None:
        for message in _find_errors(self):
            raise EntrypointError(f"invalid configuration: {message}")


def from_env(env: Mapping[str, str]) -> WorkerConfig:
    """Read the configuration that the agent passes to a rank."""
    job_dir = env.get(contract.JOB_DIR)
    report_fd = env.get(contract.REPORT_FD)
    job_uid = env.get(contract.PREFIX + "JOB_UID", LOCAL_JOB)
    run = run_from_json(env[contract.RUN])
    if job_dir and run.stage:  # It must not resume from the checkpoints of an earlier launcher.
        job_dir = f"{job_dir}/{run.stage}"
        remote = run.checkpoint.remote
        run = replace(run, checkpoint=replace(run.checkpoint, remote=remote and f"{remote}/{run.stage}"))
    # A local run has the name of its directory, and its checkpoints belong to the first name.
    job = Path(env.get(contract.FIRST_JOB_DIR, "")).name or env.get(contract.PREFIX + "JOB", LOCAL_JOB)
    return WorkerConfig(
        rank_info=RankInfo.from_env(env),
        identity=JobIdentity(
            job=job,
            job_uid=job_uid,
            incarnation=int(env.get(contract.INCARNATION, "1")),
            revision=int(env.get(contract.REVISION, "0")),
            is_updating=env.get(contract.IS_UPDATING) == "1",
            source=StateSource(env.get(contract.STATE_SOURCE, StateSource.NEWEST)),
            rules=build(RestoreRules, parse_object(env.get(contract.RESTORE_RULES, "{}"))),
            damaged_step=int(env.get(contract.DAMAGED_STEP, "0")),
            desired_workers=int(env.get(contract.DESIRED_WORKERS, "0")),
            allows_batch_change=env.get(contract.ALLOWS_BATCH_CHANGE) == "1",
            record=build_record(job_uid, run, env),
        ),
        run=run,
        job_dir=Path(job_dir) if job_dir else None,
        report_fd=int(report_fd) if report_fd else None,
    )


def _build_local_identity(entrypoint: str, arguments: tuple[str, ...], env: Mapping[str, str]) -> JobIdentity:
    # torchrun may reuse its run ID, so the record gets a UID of its own and every start is checked.
    record = RunRecord(job_uid=str(uuid.uuid4()), entrypoint=entrypoint, args=arguments)
    incarnation = int(env.get("TORCHELASTIC_RESTART_COUNT", "0")) + 1
    return JobIdentity(job_uid=env.get("TORCHELASTIC_RUN_ID", LOCAL_JOB), incarnation=incarnation, record=record)


def from_command_line(argv: Sequence[str], env: Mapping[str, str]) -> WorkerConfig:
    """Read the configuration from the arguments of `python -m disttrain_runtime.worker`."""
    options = _build_parser().parse_args(list(argv))
    arguments = tuple(options.arguments[1:] if options.arguments[:1] == ["--"] else options.arguments)
    rank_info = RankInfo.from_env(env)
    identity = _build_local_identity(options.entrypoint, arguments, env)
    strategy = _parse_strategy(options.strategy)
    # After a restart, an elastic group may have fewer ranks than were asked for.
    if identity.incarnation == 1 and (errors := world_size_errors(strategy, rank_info.world_size)):
        raise EntrypointError(f"strategy: {'; '.join(errors)}")
    return WorkerConfig(
        rank_info=rank_info,
        identity=identity,
        run=RunConfig(
            entrypoint=options.entrypoint,
            args=arguments,
            seed=options.seed,
            strategy=strategy,
            checkpoint=CheckpointConfig(
                every_steps=options.every_steps,
                every_seconds=options.every_seconds,
                keep=options.keep,
                asynchronous=not options.sync,
                remote=options.remote,
                resume=options.resume,
            ),
            evaluation=EvaluationConfig(every_steps=options.evaluate_every),
        ),
        job_dir=options.checkpoints,
    )


def _parse_strategy(text: str) -> StrategyConfig:
    try:
        return strategy_from_json(json.loads(text))
    except (ValueError, TypeError, AttributeError) as error:
        raise EntrypointError(
            f"--strategy {text}: {error}. It takes JSON with the field names of disttrain_contract.strategy, "
            f'for example \'{{"accumulate": 2, "synchronization": {{"method": "allReduce"}}}}\''
        ) from error


def _build_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m disttrain_runtime.worker", description="Train a task, alone or under torchrun."
    )
    parser.add_argument("--entrypoint", required=True, help="package.module:function that returns a Task")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--checkpoints", type=Path, help="a folder for checkpoints; training resumes from it")
    parser.add_argument(
        "--resume",
        choices=[ResumePolicy.IF_UNCHANGED.value, ResumePolicy.ALWAYS.value],
        default=ResumePolicy.IF_UNCHANGED,
        help="Always: resume even if the entry point or its arguments have changed",
    )
    parser.add_argument("--every-steps", type=int, help="steps between checkpoints")
    parser.add_argument("--every-seconds", type=float, help="seconds between checkpoints")
    parser.add_argument("--keep", type=int, default=3, help="checkpoints to keep")
    parser.add_argument(
        "--remote", help="remote storage for checkpoints, used by this run only, such as s3://bucket/run-7"
    )
    parser.add_argument(
        "--sync", action="store_true", help="wait for each checkpoint instead of writing it in the background"
    )
    parser.add_argument("--strategy", default="{}", help='the training strategy as JSON, e.g. {"precision": "bf16"}')
    parser.add_argument("--evaluate-every", type=int, help="steps between evaluations")
    parser.add_argument("arguments", nargs=argparse.REMAINDER, help="after --: the task's own arguments")
    return parser


def _find_errors(config: WorkerConfig) -> Iterable[str]:
    rank_info = config.rank_info
    checkpoint = config.run.checkpoint
    if not 0 <= rank_info.rank < rank_info.world_size:
        yield f"RANK={rank_info.rank} does not fit WORLD_SIZE={rank_info.world_size}"
    if config.identity.incarnation < 1:
        yield f"incarnation must be at least 1, got {config.identity.incarnation}"
    if checkpoint.every_steps is not None and checkpoint.every_seconds is not None:
        yield "checkpoint.everySteps and checkpoint.everySeconds exclude each other"
    for name, value in (
        ("checkpoint.everySteps", checkpoint.every_steps),
        ("checkpoint.everySeconds", checkpoint.every_seconds),
        ("checkpoint.keep", checkpoint.keep),
        ("evaluation.everySteps", config.run.evaluation.every_steps),
    ):
        if value is not None and value <= 0:
            yield f"{name} must be greater than 0, got {value}"
    if checkpoint.remote is not None and not re.match(URL_PATTERN, checkpoint.remote):
        yield f"checkpoint.remote is not a plain URL of {', '.join(SCHEMES)}: {checkpoint.remote!r}"
    if checkpoint.remote is not None and config.run.strategy.privacy is not None:
        yield "checkpoint.remote and strategy.privacy exclude each other, because the noise key must stay on the volume"
    if config.job_dir is None and (checkpoint.every_steps or checkpoint.every_seconds or checkpoint.remote):
        yield "checkpoints are requested, but there is no volume or checkpoint directory to keep them in"
