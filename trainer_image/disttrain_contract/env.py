"""The environment variables through which the operator configures an agent, and the agent its ranks.

The operator writes `WorkerEnv.to_env()` into each worker pod, and the agent reads it with `WorkerEnv.from_env()`. Both
directions are derived from the same dataclasses, so they cannot drift apart.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from dataclasses import MISSING, asdict, dataclass, field, fields
from typing import Any

from disttrain_contract.artifacts import Artifact
from disttrain_contract.compat import StrEnum
from disttrain_contract.decode import build
from disttrain_contract.features import DISABLE_VARIABLE
from disttrain_contract.strategy import StrategyConfig, strategy_from_json

PREFIX = "DISTTRAIN_"
RUN = PREFIX + "RUN"
REPORT_FD = PREFIX + "REPORT_FD"
"""File descriptor of the socket on which a rank exchanges NDJSON messages with its agent. Unset outside a job."""
REPORT_INODE = PREFIX + "REPORT_INODE"
"""The inode of that socket, by which a descendant of the command checks that it has inherited the descriptor."""
REPORT_PIPE = PREFIX + "REPORT_PIPE"
"""Path of a pipe to the agent, for a descendant of the command that has not inherited the socket."""
INSTRUMENTATION = PREFIX + "INSTRUMENTATION"
"""The `InstrumentationLevel` of a command. Unset if nothing is attached."""
RESUME_LOOPS = PREFIX + "RESUME_LOOPS"
"""Set to 1 if `RunConfig.resume_loops`. Every Python process reads it as it starts, when parsing RUN is too slow."""
HEARTBEAT_FILE = PREFIX + "HEARTBEAT_FILE"
"""Path of the agent's in-memory file to which a rank writes its heartbeats and, on request, its stacks."""
SHARD_FILES = PREFIX + "SHARD_FILES"
"""The paths of the agent's in-memory files, three for each rank of the pod, separated by colons."""
STEP_ROW_PIPE = PREFIX + "STEP_ROW_PIPE"
"""Path of the pipe through which the agent takes the step records of a step history that belong on the volume."""
VOLUME_PROBE_FILE = PREFIX + "VOLUME_PROBE_FILE"
"""Path of the agent's in-memory file that shows whether the volume responds."""
ASSIGNED_ADDRESS = PREFIX + "MASTER_ADDR"
"""A copy of MASTER_ADDR, by which a rank notices that its script has overwritten that variable."""
INCARNATION = PREFIX + "INCARNATION"
COMMAND_START = PREFIX + "COMMAND_START"
"""When the agent has started the job's command, in seconds since the epoch. The ranks of its launcher inherit it."""
NO_EDIT_MOUNTS = PREFIX + "NO_EDIT_MOUNTS"
"""A JSON list of the mounts of Secrets and of those to which an init container can write. Unset if there are none."""
REVISION = PREFIX + "REVISION"
"""The value of `Revision.number`. Unset until the job's first update."""
IS_UPDATING = PREFIX + "IS_UPDATING"
"""1 if `Revision.is_pending`."""
WAS_OOM_KILLED = PREFIX + "WAS_OOM_KILLED"
"""Set to 1 if `Membership.was_oom_killed`."""
STATE_SOURCE = PREFIX + "STATE_SOURCE"
"""The value of `Membership.source`."""
RESTORE_RULES = PREFIX + "RESTORE_RULES"
"""The value of `Membership.rules`, as JSON."""
DAMAGED_STEP = PREFIX + "DAMAGED_STEP"
"""The value of `Membership.damaged_step`."""
DESIRED_WORKERS = PREFIX + "DESIRED_WORKERS"
"""The value of `Membership.desired_workers`."""
ALLOWS_BATCH_CHANGE = PREFIX + "ALLOWS_BATCH_CHANGE"
"""1 if `Membership.allows_batch_change`, and otherwise 0."""
JOB_SECRET = PREFIX + "JOB_SECRET"
"""The secret with which the ranks of a job recognize each other. The agent sets it, so it is not in the pod's spec."""
JOB_DIR = PREFIX + "JOB_DIR"
"""The job's directory on the checkpoint volume. Also set for command jobs. Unset if the job has no volume."""
FIRST_JOB_DIR = PREFIX + "FIRST_JOB_DIR"
"""The path that the directory of a local run had at first, if it has been renamed or copied since."""
POD_CACHE = "_DISTTRAIN_POD_CACHE"
"""The directory of the caches that are lost with the pod. The agent's bootstrap sets it, so a local run has none."""
OWN_CACHES = PREFIX + "OWN_CACHES"
"""The variables of `paths.CACHE_DIRECTORIES` that the job sets, separated by commas."""
SHARES_THREADS = PREFIX + "SHARES_THREADS"
"""Set if OMP_NUM_THREADS is the whole pod's, because only the agent can count the GPUs of its resource claims."""
TOKEN_FILE = PREFIX + "TOKEN_FILE"
TERMINATION_LOG = PREFIX + "TERMINATION_LOG"
"""This variable and TOKEN_FILE replace the kubelet's files for an agent that runs outside a pod."""
IMAGE = PREFIX + "IMAGE"
IMAGE_DIGEST = PREFIX + "IMAGE_DIGEST"
ENV_HASHES = PREFIX + "ENV_HASHES"
"""A JSON object with the hash of each literal `spec.env` value.

This variable, IMAGE and IMAGE_DIGEST go into the run record.
"""
SOURCE_DIGEST = PREFIX + "SOURCE_DIGEST"
PACKAGES_DIGEST = PREFIX + "PACKAGES_DIGEST"
"""The agent sets this variable for `spec.pip`, and SOURCE_DIGEST for `spec.source`. Both go into the run record."""
SOURCE_COMMIT = PREFIX + "SOURCE_COMMIT"
"""The commit to which `spec.source.git.revision` was resolved."""
SOURCE_MOUNT = PREFIX + "SOURCE_MOUNT"
"""Replaces `paths.SOURCE_MOUNT` for an agent that runs outside a pod."""
PACKAGES_PATH = PREFIX + "PACKAGES_PATH"
"""The site directories of `spec.pip`."""
PACKAGES_PYTHON_PREFIX = PREFIX + "PACKAGES_PYTHON_PREFIX"
"""The `sys.prefix` of the environment that these directories extend."""
INPUTS_DIR = PREFIX + "INPUTS_DIR"
"""The folder with a link to each of `spec.inputs`: `paths.INPUTS`, except in a local run. Unset without inputs."""
INPUTS_DIGEST = PREFIX + "INPUTS_DIGEST"
INPUT_VERSIONS = PREFIX + "INPUT_VERSIONS"
"""The agent sets this JSON list of `InputVersion`s for its reports, and INPUTS_DIGEST for the run record."""
INPUT_STORE = PREFIX + "INPUT_STORE"
ARTIFACT_SECRETS = PREFIX + "ARTIFACT_SECRETS"
"""This variable and INPUT_STORE replace the mounts of the same names for an agent that runs outside a pod."""
HOST_NETWORK = PREFIX + "HOST_NETWORK"
"""Set if the pod shares the network of its node."""
LOCAL_IMAGE = "local"
"""The value of IMAGE under `disttrain run --local`. IMAGE_DIGEST is then the digest of the job's scripts."""

RESERVED = frozenset(
    {
        "RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE",
        "GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK", "ROLE_WORLD_SIZE",
        "MASTER_ADDR", "MASTER_PORT",
        "PET_NNODES", "PET_NPROC_PER_NODE", "PET_NODE_RANK", "PET_MASTER_ADDR", "PET_MASTER_PORT",
        "TORCHELASTIC_RESTART_COUNT", "TORCHELASTIC_MAX_RESTARTS", "TORCHELASTIC_RUN_ID",
    }
)  # fmt: skip
"""Variables that the runtime sets. See `is_reserved`."""

DEFAULT_KEEP = 3
"""With this `spec.checkpoint.keep`, the lower limit of a Trainer or Lightning script applies."""


class LaunchMode(StrEnum):
    """How often a job's command runs."""

    AUTO = "Auto"
    """Once in each pod if it contains a launcher such as torchrun, and otherwise once for each rank."""
    PER_POD = "PerPod"
    PER_RANK = "PerRank"


class ResumePolicy(StrEnum):
    """Whether a new job continues from the checkpoints of an earlier job of the same name."""

    IF_UNFINISHED = "IfUnfinished"
    """Like IF_UNCHANGED, unless the earlier job has succeeded. The new one then starts from step 0."""
    IF_UNCHANGED = "IfUnchanged"
    ALWAYS = "Always"
    NEVER = "Never"


class InstrumentationLevel(StrEnum):
    """How much of the runtime is attached to a command without being imported by it."""

    FULL = "Full"
    """Observation, and the integrations for Hugging Face Trainer and Lightning."""
    OBSERVE = "Observe"
    """Steps, hangs, NaN weights and atomic saves, without the integrations."""
    NONE = "None"


class LogFormat(StrEnum):
    """How the lines of the ranks appear in the pod's log."""

    RANKED = "Ranked"
    """Each line names its rank. See `disttrain_contract.log_lines`."""
    RAW = "Raw"


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckpointConfig:
    """Checkpoint settings. Exactly one of `every_steps` and `every_seconds` is set."""

    every_steps: int | None = None
    every_seconds: float | None = None
    has_default_interval: bool = False
    """Whether the job has not chosen `every_seconds`, so that the runtime may choose another interval."""
    keep: int = DEFAULT_KEEP
    asynchronous: bool = True
    remote: str | None = None
    """The job's URL in remote storage, such as `s3://bucket/prefix/namespace/job`."""
    is_remote_only: bool = False
    """Whether the job has no volume. Each pod then has a job directory of its own, and only `remote` lasts.

    The runtime reads this only to choose an implementation. Other code uses the property that it depends on.
    """
    resume: str = ResumePolicy.IF_UNFINISHED
    resume_from_step: int | None = None

    @property
    def has_directory_per_pod(self) -> bool:
        """Whether a pod's job directory lacks what other pods write. A job of one pod counts too."""
        return self.is_remote_only

    @property
    def directory_outlives_pod(self) -> bool:
        """Whether later pods and jobs find the files in the job's directory, if the job has one."""
        return not self.is_remote_only

    @property
    def sets_aside_earlier_saves(self) -> bool:
        """Whether the job's directory may have saves of an earlier job that the program must not find."""
        return self.resume == ResumePolicy.NEVER and self.directory_outlives_pod


@dataclass(frozen=True, slots=True, kw_only=True)
class EvaluationConfig:
    """Evaluation settings. A task with evaluation data is always evaluated at the end of training as well."""

    every_steps: int | None = None
    metric: str | None = None
    """The metric by which evaluations are ranked. Without it, no best evaluation is tracked."""
    mode: str = "min"
    """Whether lower (`min`) or higher (`max`) values of the metric are better."""
    patience: int | None = None
    """Stop after this many evaluations without improvement. None disables early stopping."""
    min_delta: float = 0.0
    """The smallest change of the metric that counts as an improvement."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SourceConfig:
    """Where the job's code comes from. Exactly one of `archive`, `repository` and `config_map` is set."""

    archive: str = ""
    """The hexadecimal SHA-256 digest of an uploaded archive."""
    repository: str = ""
    revision: str = ""
    """Empty for the repository's default branch."""
    secret: str = ""
    """The name of the Secret with the repository's credentials."""
    config_map: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class PipConfig:
    """The packages to install once per job."""

    packages: tuple[str, ...] = ()
    """Lines of a requirements file."""
    requirements_file: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class RunConfig:
    """The program that the ranks run, and its settings. `entrypoint` and `command` are mutually exclusive."""

    entrypoint: str | None = None
    """A function that returns a `Task`, written as `package.module:function`."""
    command: tuple[str, ...] = ()
    """A torchrun-style program, started once per rank."""
    args: tuple[str, ...] = ()
    working_dir: str | None = None
    """The ranks' working directory, which may contain `$(NAME)`. None means the source or the image's WORKDIR."""
    source: SourceConfig | None = None
    pip: PipConfig | None = None
    inputs: tuple[Artifact, ...] = ()
    outputs: tuple[Artifact, ...] = ()
    processes_per_worker: int | None = None
    """None means one process per visible GPU, or one process if there is no GPU."""
    launch: str = LaunchMode.AUTO
    launched_command: tuple[str, ...] = ()
    """The command that the ranks run if the agent has taken the place of a launcher in `command`.

    Only the agent sets it.
    """
    stage: str = ""
    """The subdirectory for the checkpoints of a later launcher in `command`. Only the agent sets it."""
    independent_workers: bool = False
    """The workers need not form one process group."""
    seed: int = 0
    strategy: StrategyConfig = field(default_factory=StrategyConfig)
    checkpoint: CheckpointConfig = field(default_factory=CheckpointConfig)
    evaluation: EvaluationConfig = field(default_factory=EvaluationConfig)
    hang_timeout_seconds: float | None = None
    """Time without progress after which a rank counts as hung. None derives it from the rank's step times."""
    snapshot_every_steps: int | None = None
    """Steps between snapshots. None adapts to their cost and to the job's failure rate."""
    elastic: bool = False
    """Whether the number of workers may change during training."""
    grace_seconds: float = 30.0
    """The pod's termination grace period. Ranks get slightly less time to save a checkpoint and exit."""
    recovers_from_memory: bool = True
    """Whether the ranks may take snapshots. Each rank reports whether it is able to."""
    require_exact: bool = False
    """Whether the job fails if a recovery leaves state unrestored."""
    resume_loops: bool = False
    """Whether the runtime finds the training loops of a command, and resumes them where they stopped."""
    preflight: bool = False
    """Whether a preflight check may need GPU memory while the ranks wait for their next group."""
    instrumentation: str = InstrumentationLevel.FULL
    log_format: str = LogFormat.RANKED
    fails_on_non_finite: bool = False
    """Whether a recovery rule ends a script without snapshots at NaN weights, so that it cannot save them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerEnv:
    """An agent's configuration: the identity of its pod, the operator's address and the program to run."""

    job: str
    job_uid: str
    namespace: str
    pod_name: str
    pod_uid: str
    pod_ip: str
    node_name: str
    worker_index: int
    workers: int
    operator_url: str
    """`wss://service.namespace.svc:port`. If empty, the agent runs without an operator, as it does in tests."""
    operator_ca: str = ""
    """The operator's CA certificate in PEM format. Empty for a ws:// URL."""
    checkpoint_mount: str = ""
    """Where the checkpoint volume is mounted. Empty if the job has no volume."""
    run: RunConfig

    def to_env(self) -> dict[str, str]:
        """Return the environment variables: one per field, with `run` encoded as JSON."""
        flat = asdict(self)
        del flat["run"]
        run = json.dumps(self.run, default=_non_default_fields, sort_keys=True)
        return {PREFIX + k.upper(): str(v) for k, v in flat.items()} | {RUN: run}

    @classmethod
    def from_env(cls, env: Mapping[str, str]) -> WorkerEnv:
        """Parse the variables that `to_env` returns.

        Raises:
            LookupError: If variables are missing. The message lists all of them.
        """
        names = [f for f in cls.__dataclass_fields__ if f != "run"]
        missing = [name for name in (*(PREFIX + n.upper() for n in names), RUN) if name not in env]
        if missing:
            raise LookupError(f"not started by the operator: {', '.join(missing)} unset")
        text = {n: env[PREFIX + n.upper()] for n in names}
        integers = {"worker_index": int(text.pop("worker_index")), "workers": int(text.pop("workers"))}
        return cls(**text, **integers, run=run_from_json(env[RUN]))  # type: ignore[arg-type]


def _non_default_fields(config: Any) -> dict[str, Any]:
    """Return the fields of a dataclass that differ from their defaults. This keeps pods readable."""
    values = {}
    for config_field in fields(config):
        value = getattr(config, config_field.name)
        factory = config_field.default_factory
        if value != (config_field.default if factory is MISSING else factory()):
            values[config_field.name] = value
    return values


def run_from_json(text: str) -> RunConfig:
    """Parse a `RunConfig`, using defaults for missing keys.

    Raises:
        TypeError: If a key is unknown.
    """
    raw = json.loads(text)
    raw["command"], raw["args"] = tuple(raw.get("command", ())), tuple(raw.get("args", ()))
    raw["launched_command"] = tuple(raw.get("launched_command", ()))
    raw["checkpoint"] = CheckpointConfig(**raw.get("checkpoint", {}))
    raw["evaluation"] = EvaluationConfig(**raw.get("evaluation", {}))
    raw["strategy"] = strategy_from_json(raw.get("strategy", {}))
    if (source := raw.get("source")) is not None:
        raw["source"] = SourceConfig(**source)
    if (pip := raw.get("pip")) is not None:
        raw["pip"] = PipConfig(**pip | {"packages": tuple(pip.get("packages", ()))})
    for name in ("inputs", "outputs"):
        raw[name] = tuple(build(Artifact, each) for each in raw.get(name, ()))
    return RunConfig(**raw)


def has_private_job_dir(env: Mapping[str, str]) -> bool:
    """Return whether the process with these variables is in one of several pods that share only a bucket."""
    has_several_pods = env.get(PREFIX + "WORKERS", "1") != "1"
    return has_several_pods and run_from_json(env.get(RUN, "{}")).checkpoint.has_directory_per_pod


def compute_stop_seconds(grace_seconds: float) -> float:
    """Return the part of the grace period that ranks get. The rest is for the agent's final report and log lines."""
    return max(grace_seconds - 3.0, grace_seconds / 2)


def estimate_handover_seconds(pause_seconds: float, transfer_seconds: float) -> float:
    """Return the time to allow for a snapshot and its transfer, given the last ones. The next may be slower."""
    return 1.5 * (pause_seconds + transfer_seconds)


def is_reserved(name: str) -> bool:
    """Return whether the runtime sets a variable, so that a job may not."""
    return name in RESERVED or (name.startswith(PREFIX) and name != DISABLE_VARIABLE)
