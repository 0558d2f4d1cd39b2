"""Models of `DistTrainJob.spec`, and the CEL rules that validate combinations of its fields.

Field descriptions become the text of `kubectl explain`.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import ConfigDict, Field

from disttrain_api.artifacts import UNIQUE_NAMES_RULE, UNIQUE_URIS_RULE, Input, Output
from disttrain_api.pod import EnvVar, PodTemplate, Resources, Toleration, Volume, VolumeMount
from disttrain_api.recovery import Recovery
from disttrain_api.runtime import RuntimeRef
from disttrain_api.schema import (
    MAX_SECONDS,
    MAX_WORKERS,
    ApiModel,
    DnsName,
    OpenObject,
    Quantity,
    Rule,
    editable_while_suspended,
    immutable,
    rules,
)
from disttrain_api.source import Pip, Source
from disttrain_api.strategy import SCRIPT_RULES, Strategy
from disttrain_contract import env
from disttrain_contract.artifacts import MAX_ARTIFACTS
from disttrain_contract.combinations import NO_REPLICAS, TOO_MANY_SERVERS
from disttrain_contract.features import DISABLE_VARIABLE
from disttrain_contract.preflight import DEFAULT_SLOWDOWN_FACTOR, DEFAULT_TIMEOUT_SECONDS
from disttrain_contract.remote import URL_PATTERN

MAX_PROCESSES = 64
"""Limit on the ranks in one pod: four times the GPU count of today's largest machines."""


class Elastic(ApiModel):
    """Bounds on the number of workers of an elastic job."""

    min_workers: int = Field(
        ge=1,
        le=MAX_WORKERS,
        description="Training continues with at least this many workers while lost pods are replaced.",
    )
    max_workers: int = Field(ge=1, le=MAX_WORKERS, description="The highest value that spec.workers may be set to.")


class Preflight(ApiModel):
    """The limits of the preflight check."""

    timeout_seconds: int = Field(
        DEFAULT_TIMEOUT_SECONDS,
        ge=10,
        le=3600,
        description="The limit for one round of the check, which includes importing torch and connecting NCCL.",
    )
    slowdown_factor: float = Field(
        DEFAULT_SLOWDOWN_FACTOR,
        ge=1.5,
        description="A pod is slow if its best time in three rounds exceeds this multiple of the median pod's.",
    )


class CheckpointVolume(ApiModel):
    """The checkpoint volume: an existing claim, or one that is created for the job."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "has(self.claimName) != has(self.size)",
                "set exactly one of claimName (to use an existing claim) and size (to create a claim)",
            ),
            Rule(
                "!has(self.claimName) || (!has(self.storageClassName) && !has(self.accessModes))",
                "storageClassName and accessModes apply only to a claim that is created for the job. Remove them, "
                "or replace claimName with size.",
            ),
            Rule(
                "!has(self.claimName) || !has(self.whenDeleted) || self.whenDeleted == 'Retain'",
                "whenDeleted: Delete applies only to a claim that is created for the job. An existing claim is never "
                "deleted. Remove whenDeleted, or replace claimName with size.",
            ),
        )
    )
    claim_name: DnsName | None = Field(
        None,
        description="An existing PersistentVolumeClaim in the job's namespace. The job sees only its own folder of "
        "it, at /checkpoints/JOB.",
    )
    whole_claim: bool | None = Field(
        None,
        description="Mounts all of the claim in claimName at /checkpoints, including the folders of other jobs. A "
        "claim that is created for the job is always mounted whole.",
    )
    size: Quantity | None = Field(
        None,
        description="Creates a claim of this size, named JOB-checkpoints. By default it outlives the job, and "
        "spec.checkpoint.resume decides whether a later job of the same name continues from it.",
    )
    when_deleted: Literal["Retain", "Delete"] | None = Field(
        None,
        description="What becomes of the created claim when the job is deleted. Retain, the default, keeps it. Delete "
        "deletes it with all of its files, unless another job or pod uses it, it was created without this setting, or "
        "the job has the annotation disttrain.dev/keep-claim.",
    )
    storage_class_name: DnsName | None = Field(
        None, description="StorageClass of the created claim. Defaults to the cluster's default class."
    )
    access_modes: list[Literal["ReadWriteOnce", "ReadWriteMany", "ReadWriteOncePod"]] | None = Field(
        None,
        min_length=1,
        max_length=3,
        description="Access modes of the created claim. Defaults to [ReadWriteMany], "
        "which lets workers run on any node. "
        "Without ReadWriteMany, all workers run on one node.",
    )


class CheckpointSpec(ApiModel):
    """Where and how often checkpoints are saved, and how many are kept.

    The settings apply to a Task, Hugging Face Trainer, Lightning and resumable loops (spec.recovery.resumeLoops). Any
    other program only gets the volume, and saves with its own code.
    """

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "!(has(self.everySteps) && has(self.everySeconds))", "set either everySteps or everySeconds, not both"
            ),
            Rule(
                "has(self.volume) || has(self.remote)",
                "set volume, for example {size: 10Gi}, or remote, for example s3://BUCKET/PREFIX, or both",
            ),
            Rule(
                "!has(self.resumeFromStep) || !has(self.resume) || self.resume != 'Never'",
                "resumeFromStep (--from-step) continues from a checkpoint, but resume: Never (--fresh) starts from "
                "step 0. Remove one of them.",
            ),
        )
    )
    volume: CheckpointVolume | None = Field(
        None,
        description="The volume that holds checkpoints, logs and outputs, and that all pods share. Without it, each "
        "pod has its own job directory in ephemeral storage, and its files are uploaded to remote.",
    )
    every_steps: int | None = Field(
        None,
        ge=1,
        description="Steps between checkpoints. A save is postponed while the previous one is being written. "
        "By default, the first checkpoint is saved after 60 seconds. The interval then follows from the duration of a "
        "save and from the failures that needed a checkpoint.",
    )
    every_seconds: int | None = Field(
        None,
        ge=1,
        description="Seconds between checkpoints, which are saved at the next step boundary. "
        "The interval grows if saving "
        "would block training for more than a tenth of the time.",
    )
    keep: int = Field(
        3,
        ge=1,
        le=1000,
        description="Number of committed checkpoints to keep. The newest is always kept. With 2 or more, "
        "so is the last "
        "one that was read back and verified. Fewer are kept on a full volume. With the default, a lower limit of a "
        "Trainer or Lightning script applies instead.",
    )
    asynchronous: bool = Field(
        True,
        alias="async",
        description="If true, a checkpoint is flushed, verified and committed in the background. Training "
        "then waits only for the snapshot from which the large files are written. Without snapshots, and if Trainer "
        "or Lightning shards the model, training waits while the files are written. "
        "If false, training also waits for the commit.",
    )
    remote: str | None = Field(
        None,
        max_length=1024,
        pattern=URL_PATTERN,
        description="URL of remote storage (s3, gs, az, abfs or file). Every committed checkpoint is copied to "
        "URL/NAMESPACE/JOB, and is restored from there if the volume has no valid checkpoint. Without a volume, "
        "the job's source, outputs and logs are stored there too, and the workers can run on any node. Set credentials "
        "and the endpoint in spec.env. Cannot be combined with strategy.privacy.",
    )
    resume: Literal["IfUnfinished", "IfUnchanged", "Always", "Never"] | None = Field(
        None,
        description="What a new job does with the checkpoints of an earlier job of the same name. "
        "IfUnfinished, the default, keeps them under another name and starts from step 0 if that job has succeeded, "
        "and otherwise acts as IfUnchanged. "
        "IfUnchanged continues from them if entrypoint or command, args, image, image digest, source, "
        "pip, inputs and literal env values are the same, and otherwise fails with reason RunChanged. "
        "Always continues from them. "
        "Never keeps them and the program's own saves under another name, and starts from step 0. This field has no "
        "effect on recoveries of a running job.",
    )
    resume_from_step: int | None = Field(
        None,
        ge=1,
        description="Makes a new job continue from the earlier job's checkpoint of this step instead of the newest. "
        "Later checkpoints are kept under another name. It applies once, so recoveries use this job's newest state. "
        "The job fails before its first step if that checkpoint cannot be used. `disttrain checkpoints` lists the "
        "steps. Cannot be combined with strategy.privacy.",
    )


class EarlyStop(ApiModel):
    """Stops training when the evaluation metric no longer improves."""

    patience: int = Field(
        ge=1, le=10_000, description="Stop after this many consecutive evaluations without improvement."
    )
    min_delta: float = Field(0.0, ge=0, description="The smallest change of the metric that counts as an improvement.")


class Evaluation(ApiModel):
    """Evaluation during training (entrypoint jobs)."""

    model_config = ConfigDict(
        json_schema_extra=rules(
            Rule(
                "!has(self.earlyStop) || (has(self.metric) && has(self.everySteps))",
                "evaluation.earlyStop compares periodic evaluations. Set evaluation.metric and evaluation.everySteps.",
            ),
            Rule(
                "!has(self.mode) || self.mode == 'min' || has(self.metric)",
                "evaluation.mode has no effect without evaluation.metric. Set the metric or remove the mode.",
            ),
        )
    )
    every_steps: int | None = Field(
        None, ge=1, description="Steps between evaluations. The model is always evaluated at the end of training."
    )
    metric: Annotated[str, Field(min_length=1, max_length=64)] | None = Field(
        None,
        description="The metric by which evaluations are ranked: evalLoss or one of the task's metrics. "
        "The checkpoint of "
        "the best evaluation is kept in addition to the newest ones.",
    )
    mode: Literal["min", "max"] = Field("min", description="Whether lower (min) or higher (max) values are better.")
    early_stop: EarlyStop | None = Field(
        None, description="Finish training successfully when the metric no longer improves."
    )


# CEL fragments for the rules below.
_IS_MODEL_PARALLEL = (
    "(has(self.strategy) && has(self.strategy.parallelism)"
    " && (self.strategy.parallelism.tensor > 1 || has(self.strategy.parallelism.pipeline)))"
)
_MODEL_PARALLEL_SIZE = (
    "(self.strategy.parallelism.tensor"
    " * (has(self.strategy.parallelism.pipeline) ? self.strategy.parallelism.pipeline.stages : 1))"
)
_IS_HYBRID = (
    "(has(self.strategy) && has(self.strategy.parallelism) && has(self.strategy.parallelism.shard)"
    " && self.strategy.parallelism.shard == 'hybrid')"
)
_IS_FULLY_SHARDED = _IS_HYBRID.replace("'hybrid'", "'full'")
_HAS_COMPRESSION = (
    "(has(self.strategy) && has(self.strategy.compression) && has(self.strategy.compression.method)"
    " && self.strategy.compression.method != 'none')"
)
_HAS_SERVERS = (
    "(has(self.strategy) && has(self.strategy.synchronization) && has(self.strategy.synchronization.servers))"
)
_GPU_LIMIT = "self.resources.limits.nvidia__dot__com__slash__gpu"
_AMD_GPU_LIMIT = "self.resources.limits.amd__dot__com__slash__gpu"
_HAS_LIMITS = "has(self.resources) && has(self.resources.limits)"
_HAS_PROCESS_COUNT = "has(self.processesPerWorker) && type(self.processesPerWorker) != string"
_PROCESSES = (
    f"({_HAS_PROCESS_COUNT} ? self.processesPerWorker : {_HAS_LIMITS}"
    f" && has({_GPU_LIMIT}) && string({_GPU_LIMIT}).matches('^[1-9][0-9]?$')"
    f" ? int(string({_GPU_LIMIT})) : 1)"
)
"""The number of ranks per worker, with `auto` resolved from the GPU limit."""
_IS_RANK_COUNT_KNOWN = (
    f"({_HAS_PROCESS_COUNT} || ({_HAS_LIMITS} && has({_GPU_LIMIT})) || !(has(self.template) || has(self.runtimeRef)"
    f" || (has(self.resources) && has(self.resources.claims)) || ({_HAS_LIMITS} && has({_AMD_GPU_LIMIT}))))"
)
"""False if `auto` may depend on GPUs that the rules cannot count, so that the number of ranks is known only later."""
_AUTO_NOTE = "auto is one per nvidia.com/gpu in resources.limits, or one without GPUs"
_HAS_WORKER_PRIVACY = (
    "(has(self.strategy) && has(self.strategy.privacy) && has(self.strategy.privacy.unit)"
    " && self.strategy.privacy.unit == 'worker')"
)

# These rules are attached to their fields, not to the spec. The API server skips the rules of an unchanged field, so a
# job that was stored before a rule existed can still be suspended.
_UNIQUE_VOLUMES_RULE = Rule(
    "self.all(v, self.exists_one(w, w.name == v.name))",
    "spec.volumes has a duplicate name. Give each volume its own name.",
)
_UNIQUE_MOUNTS_RULE = Rule(
    "self.all(v, self.exists_one(w, w.mountPath == v.mountPath))",
    "spec.volumeMounts has a duplicate mountPath. Give each mount its own path.",
)

SPEC_RULES = (
    Rule(
        "!has(self.strategy) || !has(self.strategy.privacy) || (has(self.entrypoint) && has(self.checkpoint))",
        "strategy.privacy needs spec.entrypoint, because the runtime must draw the samples, and "
        "spec.checkpoint, because the spent privacy budget must survive restarts. Set both fields.",
    ),
    Rule(
        "!has(self.strategy) || !has(self.strategy.privacy) || !has(self.checkpoint) || !has(self.checkpoint.remote)",
        "spec.checkpoint.remote cannot be combined with strategy.privacy. Restoring requires "
        "privacy.json, which records the spent budget and never leaves the volume. Remove "
        "spec.checkpoint.remote and use spec.checkpoint.volume.",
    ),
    Rule(
        "!has(self.strategy) || !has(self.strategy.privacy) || !has(self.checkpoint) || "
        "!has(self.checkpoint.resumeFromStep)",
        "spec.checkpoint.resumeFromStep (--from-step) cannot be combined with strategy.privacy, because the privacy "
        "budget of the later steps would be spent twice. Remove it to continue from the newest checkpoint.",
    ),
    Rule(
        "!has(self.checkpoint) || !has(self.checkpoint.resumeFromStep) || !has(self.instrumentation) || "
        "self.instrumentation == 'Full'",
        "spec.checkpoint.resumeFromStep (--from-step) needs the instrumentation Full, because otherwise only the "
        "script loads checkpoints. Remove it, and pass the checkpoint to the script.",
    ),
    Rule(
        f"!{_HAS_WORKER_PRIVACY} || !has(self.elastic)",
        "strategy.privacy.unit worker accounts for each worker's share of the data, and resizing the job "
        "would change the shares. Remove spec.elastic.",
    ),
    Rule(
        f"!{_HAS_WORKER_PRIVACY} || {_IS_HYBRID} || ({_HAS_PROCESS_COUNT} && "
        f"self.processesPerWorker <= ({_IS_MODEL_PARALLEL} ? {_MODEL_PARALLEL_SIZE} : 1))",
        "strategy.privacy.unit worker protects the data of one model replica, so a worker cannot hold "
        "several replicas. Set processesPerWorker to 1, or to at most tensor × pipeline.stages (auto is "
        "one per GPU).",
    ),
    Rule(
        "!has(self.elastic) || (self.elastic.minWorkers <= self.workers && self.workers <= self.elastic.maxWorkers)",
        "spec.workers must be between spec.elastic.minWorkers and spec.elastic.maxWorkers",
    ),
    Rule(
        f"!{_IS_FULLY_SHARDED} || !has(self.elastic) || has(self.checkpoint)",
        "spec.elastic with strategy.parallelism.shard: full reshards the model from a checkpoint, so "
        "without one each resize would restart from step 0. Set spec.checkpoint or remove spec.elastic.",
    ),
    Rule(
        f"!{_IS_MODEL_PARALLEL} || !{_IS_RANK_COUNT_KNOWN} || "
        f"self.workers * {_PROCESSES} % {_MODEL_PARALLEL_SIZE} == 0",
        f"tensor × pipeline.stages must divide workers × processesPerWorker, the number of ranks ({_AUTO_NOTE})",
    ),
    Rule(
        f"!{_IS_MODEL_PARALLEL} || !{_IS_RANK_COUNT_KNOWN} || !({_IS_FULLY_SHARDED} || {_HAS_COMPRESSION}) || "
        f"{_MODEL_PARALLEL_SIZE} == 1 || self.workers * {_PROCESSES} != {_MODEL_PARALLEL_SIZE}",
        f"strategy.{NO_REPLICAS} ({_AUTO_NOTE})",
    ),
    Rule(
        f"!{_HAS_SERVERS} || !{_IS_RANK_COUNT_KNOWN} || self.strategy.synchronization.servers <= "
        f"(has(self.elastic) ? self.elastic.maxWorkers : self.workers) * {_PROCESSES}",
        f"strategy.{TOO_MANY_SERVERS} ({_AUTO_NOTE})",
    ),
    Rule(
        f"!{_IS_HYBRID} || !{_IS_RANK_COUNT_KNOWN} || {_PROCESSES} >= 2 * self.strategy.parallelism.tensor",
        "strategy.parallelism.shard: hybrid shards the model across the ranks of one worker. Set "
        f"processesPerWorker to at least 2 × tensor ({_AUTO_NOTE}), or use shard: full.",
    ),
    Rule(
        f"!{_IS_HYBRID} || !{_IS_RANK_COUNT_KNOWN} || {_PROCESSES} % self.strategy.parallelism.tensor == 0",
        "with strategy.parallelism.shard: hybrid, each worker holds a full model or stage, so tensor must "
        f"divide processesPerWorker ({_AUTO_NOTE})",
    ),
    Rule(
        f"!{_IS_HYBRID} || !has(self.strategy.parallelism.pipeline) || "
        "self.workers % self.strategy.parallelism.pipeline.stages == 0",
        "with strategy.parallelism.shard: hybrid, each worker is one pipeline stage, so pipeline.stages "
        "must divide workers",
    ),
    Rule(
        "has(self.entrypoint) || (has(self.command) && size(self.command) > 0)",
        "set exactly one of entrypoint and command. The image's ENTRYPOINT and CMD cannot be used, because the pod "
        "starts disttrain's agent in their place and Kubernetes does not reveal them. Copy them into spec.command; "
        "`docker inspect IMAGE` shows them.",
    ),
    Rule(
        "!has(self.workingDir) || !self.workingDir.contains('$(DISTTRAIN_JOB_DIR)') || has(self.checkpoint)",
        "spec.workingDir refers to $(DISTTRAIN_JOB_DIR), which exists only with storage. Add spec.checkpoint.volume "
        "or spec.checkpoint.remote.",
    ),
    Rule(
        "!has(self.source) || has(self.checkpoint)",
        "spec.source needs a volume or a bucket for the copy of the code. Add "
        "spec.checkpoint.volume, for example {size: 10Gi}, or spec.checkpoint.remote.",
    ),
    Rule(
        "!has(self.pip) || has(self.checkpoint)",
        "spec.pip needs a volume or a bucket, because the packages are installed in the job directory. Add "
        "spec.checkpoint.volume, for example {size: 10Gi}, or spec.checkpoint.remote.",
    ),
    Rule(
        "!(has(self.inputs) || has(self.outputs)) || has(self.checkpoint)",
        "spec.inputs and spec.outputs need a volume or a bucket for the job's files. Add spec.checkpoint.volume, for "
        "example {size: 10Gi}, or spec.checkpoint.remote.",
    ),
    Rule(
        "has(self.entrypoint) || !has(self.outputs) || self.outputs.all(o, !has(o.exportModel) || !o.exportModel)",
        "exportModel applies only to a job with an entrypoint. Let the script save its model in a folder below "
        "$(DISTTRAIN_JOB_DIR), and name that folder in path.",
    ),
    Rule(
        "has(self.image) || has(self.template) || has(self.runtimeRef)",
        "spec.image is required, unless spec.template or a runtime sets the image of the container trainer",
    ),
    Rule(
        f"!{_HAS_WORKER_PRIVACY} || (self.workers == oldSelf.workers && "
        "self.processesPerWorker == oldSelf.processesPerWorker)",
        "strategy.privacy.unit worker accounts for each worker's share of the data, so spec.workers and "
        "spec.processesPerWorker cannot be changed, even while the job is suspended.",
    ),
    Rule(
        "!has(self.entrypoint) || !has(self.command) || size(self.command) == 0",
        "set exactly one of entrypoint (package.module:build) and command (a torchrun-style program)",
    ),
    Rule(
        "self.workers == 1 || !has(self.command) || (has(self.independentWorkers) && self.independentWorkers) || "
        "!(self.command + (has(self.args) ? self.args : [])).exists(w, "
        "w == '--standalone') || !self.command.exists(w, w.endsWith('torchrun') || w == 'torch.distributed.run')",
        "torchrun --standalone supports only one node, so each worker would train a separate model. "
        "Remove --standalone and --nnodes, as in [torchrun, train.py], which takes its size from the spec. "
        "If the workers are meant to be separate, set spec.independentWorkers to true.",
    ),
    Rule(
        "!has(self.entrypoint) || ((!has(self.launch) || self.launch == 'Auto') && "
        "(!has(self.independentWorkers) || !self.independentWorkers))",
        "spec.launch and spec.independentWorkers apply only to a command, because a job with an entrypoint always "
        "forms one group. Remove the field.",
    ),
    Rule(
        "!has(self.checkpoint) || !has(self.volumeMounts) || self.volumeMounts.all(v, v.mountPath != '/checkpoints')",
        "spec.volumeMounts cannot use mountPath /checkpoints, because the job directory is mounted there. "
        "Choose another mountPath.",
    ),
    Rule(
        "!has(self.entrypoint) || !has(self.instrumentation) || self.instrumentation == 'Full'",
        "spec.instrumentation applies only to a command, because a job with an entrypoint always runs in the "
        "runtime's own loop. Remove the field.",
    ),
    Rule(
        "!has(self.entrypoint) || !has(self.recovery) || !has(self.recovery.resumeLoops) || !self.recovery.resumeLoops",
        "spec.recovery.resumeLoops (--resume-loops) applies only to a command, because a job with an entrypoint "
        "always resumes in the runtime's own loop. Remove it.",
    ),
    Rule(
        "!has(self.recovery) || !has(self.recovery.resumeLoops) || !self.recovery.resumeLoops || "
        "!has(self.instrumentation) || self.instrumentation == 'Full'",
        "spec.recovery.resumeLoops (--resume-loops) needs the instrumentation Full, because Observe and None leave "
        "the script's loops as they are. Remove it, or remove spec.instrumentation.",
    ),
    Rule(
        "!has(self.evaluation) || has(self.entrypoint)",
        "spec.evaluation applies only to jobs with an entrypoint, because a command runs its own "
        "evaluation. Remove the field.",
    ),
    *SCRIPT_RULES,
    Rule(
        "!has(self.strategy) || ((!has(self.instrumentation) || self.instrumentation == 'Full') && "
        "(!has(self.independentWorkers) || !self.independentWorkers))",
        "spec.strategy needs the instrumentation Full and workers that train together, because the runtime takes "
        "over the script's communication. Remove it, or remove spec.instrumentation and spec.independentWorkers.",
    ),
    Rule(
        "!has(self.seed) || self.seed == 0 || has(self.entrypoint)",
        "spec.seed applies only to jobs with an entrypoint. Pass the seed to a command in spec.args or spec.env.",
    ),
    Rule(
        "!has(self.processesPerWorker) || type(self.processesPerWorker) == string || "
        f"(self.processesPerWorker >= 1 && self.processesPerWorker <= {MAX_PROCESSES})",
        f"spec.processesPerWorker must be auto or a number from 1 to {MAX_PROCESSES}",
    ),
    Rule(
        f"!has(self.env) || self.env.all(e, e.name == '{DISABLE_VARIABLE}' || "
        f"(!e.name.startsWith('{env.PREFIX}') && !(e.name in {sorted(env.RESERVED)})))",
        "spec.env sets a name that is reserved for the runtime (such as RANK, WORLD_SIZE, MASTER_ADDR, "
        f"PET_* or DISTTRAIN_* except {DISABLE_VARIABLE}). Remove the variable.",
    ),
)


class DistTrainJobSpec(ApiModel):
    """The program to train, its workers, and how the job responds to failures."""

    model_config = ConfigDict(json_schema_extra=rules(*SPEC_RULES))

    image: Annotated[str, Field(min_length=1, max_length=1024)] | None = Field(
        None,
        description="Any Linux image with glibc, Python 3.10 or newer and PyTorch. It needs nothing of disttrain. "
        "Required unless spec.template or a runtime sets it.",
        json_schema_extra=editable_while_suspended(),
    )
    runtime_ref: RuntimeRef | None = Field(
        None,
        description="An administrator's pod template, over which spec.template and the short fields are "
        "merged as far as it allows. The job keeps a copy in status.runtime, so later edits do not affect it.",
        json_schema_extra=immutable(),
    )
    source: Source | None = Field(
        None,
        description="The code to run, if it is not in the image. It is copied to $(DISTTRAIN_JOB_DIR)/work on the "
        "volume. That copy is the program's working directory, so files that are saved to relative paths outlive the "
        "pod. Requires spec.checkpoint. A change updates the job (see revision).",
    )
    revision: Annotated[str, Field(max_length=256)] | None = Field(
        None,
        description="Any text, such as a version. Changing it, source, command, args or pip updates the job: the ranks "
        "stop, the source is copied again, and training continues from the same state in the same pods. Change this "
        "field if only the content of a ConfigMap, a git branch or a volume is new. An update needs "
        "spec.checkpoint.volume, and cannot be combined with strategy.privacy.",
    )
    pip: Pip | None = Field(
        None,
        description="Python packages to add to those of the image. They are resolved and installed once per job, on "
        "the volume. Packages of the image that satisfy the requirements, such as torch, are not installed again. "
        "Requires spec.checkpoint. A change updates the job (see revision).",
    )
    inputs: list[Input] | None = Field(
        None,
        max_length=MAX_ARTIFACTS,
        description="Models and datasets that are fetched before the program starts. The job's first pod fixes their "
        "versions, and all jobs on a claim share one copy of each. Requires spec.checkpoint.",
        json_schema_extra=immutable() | rules(UNIQUE_NAMES_RULE),
    )
    outputs: list[Output] | None = Field(
        None,
        max_length=MAX_ARTIFACTS,
        description="Files that are stored in a bucket when the program has finished. The job succeeds only when they "
        "are stored and verified, and repeats an upload that fails. Requires spec.checkpoint.",
        json_schema_extra=editable_while_suspended() | rules(UNIQUE_NAMES_RULE, UNIQUE_URIS_RULE),
    )
    entrypoint: Annotated[str, Field(max_length=512, pattern=r"^[A-Za-z_][\w.]*:[A-Za-z_]\w*$")] | None = Field(
        None,
        description="A function that returns a disttrain Task, written as package.module:function. "
        "The runtime provides "
        "the training loop, sampling, checkpoints and evaluation. Set either entrypoint or command.",
        json_schema_extra=immutable(),
    )
    command: list[Annotated[str, Field(max_length=4096)]] | None = Field(
        None,
        max_length=64,
        description="The launch line, such as [python, train.py], [torchrun, train.py] or [bash, run.sh]. Each rank "
        "gets RANK, WORLD_SIZE, MASTER_ADDR and the other variables of torchrun; see launch. "
        "It does not run in a shell. $(NAME) is replaced by the value of that "
        "variable, here and in args. A change updates the job (see revision).",
    )
    args: list[Annotated[str, Field(max_length=4096)]] | None = Field(
        None,
        max_length=256,
        description="Arguments for the entry point or the command. A change updates the job (see revision).",
    )
    launch: Literal["Auto", "PerPod", "PerRank"] | None = Field(
        None,
        description="How often the command runs. PerRank starts it once for each rank, as torchrun starts a script. "
        "PerPod starts it once in each pod, with RANK and WORLD_SIZE counting pods as in a PyTorchJob; use it for a "
        "command that starts the ranks itself. Auto, the default, is PerPod if the command or a shell script that it "
        "names contains torchrun or accelerate launch, and otherwise runs each Python program once for each rank.",
        json_schema_extra=immutable(),
    )
    independent_workers: bool | None = Field(
        None,
        description="Set to true if the workers do not form one process group on purpose, as in a sweep. By default, "
        "a job fails with reason LaunchError if its command forms several groups or a group of the wrong size, or "
        "takes optimizer steps without one.",
        json_schema_extra=immutable(),
    )
    instrumentation: Literal["Full", "Observe", "None"] | None = Field(
        None,
        description="What is attached to a command that does not import the runtime. Full, the default, observes any "
        "PyTorch program, and adds a restart from memory and verified checkpoints to Hugging Face Trainer and "
        "Lightning, and with spec.recovery.resumeLoops to other training loops. Observe only counts steps, detects "
        "hangs and NaN weights, and makes torch.save atomic. None attaches nothing. Explicitly imported integrations "
        "work with every value.",
        json_schema_extra=immutable(),
    )
    log_format: Literal["Ranked", "Raw"] | None = Field(
        None,
        description="How the program's lines appear in the pod's log. Ranked, the default, starts a line with "
        "[rank N], but adds the field disttrain_rank to a line that is a JSON object. Raw leaves all lines unchanged, "
        "so the pod's log does not show their ranks.",
        json_schema_extra=editable_while_suspended(),
    )
    working_dir: Annotated[str, Field(min_length=1, max_length=1024)] | None = Field(
        None,
        description="Working directory of the program. Defaults to the copy of spec.source, or else to the image's "
        "WORKDIR, and a relative path starts there. It is created if it does not exist, and $(NAME) is replaced by the "
        "value of that variable. With $(DISTTRAIN_JOB_DIR)/work, files that are saved to relative paths outlive the "
        "pod.",
        json_schema_extra=immutable(),
    )
    workers: int = Field(
        1,
        ge=1,
        le=MAX_WORKERS,
        description="Number of worker pods in the group.",
        json_schema_extra=editable_while_suspended(without="elastic"),
    )
    processes_per_worker: int | Literal["auto"] = Field(
        "auto",
        description="Number of ranks in each worker pod. auto means the number that a launcher in the command "
        "asks for, or else one per GPU, or one if there is no GPU.",
        json_schema_extra=editable_while_suspended(),
    )
    seed: int = Field(
        0,
        ge=0,
        le=2**31 - 1,
        description="Seed for the sample order, model initialization and other randomness (entrypoint jobs).",
        json_schema_extra=immutable(),
    )
    elastic: Elastic | None = Field(
        None,
        description="Lets training continue with fewer workers when a pod is lost and no standby is ready, and grow "
        "back to spec.workers when the pod is replaced. Also allows changing spec.workers while the job runs. The "
        "global batch and the sample order stay the same, so a script uses only the sizes in "
        "status.instrumentation.workerCounts (see spec.recovery.allowBatchChange). Can be changed at any time.",
    )
    standby: int | None = Field(
        None,
        ge=0,
        le=64,
        description="Number of idle pods that wait with torch already imported. When a worker pod is lost, a standby "
        "replaces it immediately and a new standby is created. Standbys request the same resources as "
        "workers. Can be changed at any time.",
    )
    resources: Resources | None = Field(
        None,
        description="CPU, memory and GPUs of each worker, as in a container.",
        json_schema_extra=editable_while_suspended(),
    )
    shared_memory: Quantity | None = Field(
        None,
        description="Size of /dev/shm, which counts toward the pod's memory. Defaults to half the memory limit. "
        "Without a limit, it is 4Gi per GPU, or 1Gi without GPUs.",
        json_schema_extra=editable_while_suspended(),
    )
    volumes: list[Volume] | None = Field(
        None,
        max_length=32,
        description="Additional volumes of the workers, as in a pod spec. Mount them with spec.volumeMounts.",
        json_schema_extra=editable_while_suspended() | rules(_UNIQUE_VOLUMES_RULE),
    )
    volume_mounts: list[VolumeMount] | None = Field(
        None,
        max_length=32,
        description="Where the program sees the volumes, as in a container.",
        json_schema_extra=editable_while_suspended() | rules(_UNIQUE_MOUNTS_RULE),
    )
    env_from: list[OpenObject] | None = Field(
        None,
        max_length=32,
        description="ConfigMaps and Secrets whose keys become environment variables, as in a container.",
        json_schema_extra=editable_while_suspended(),
    )
    env: list[EnvVar] | None = Field(
        None,
        max_length=128,
        description="Additional environment variables for the workers.",
        json_schema_extra=editable_while_suspended(),
    )
    node_selector: dict[str, Annotated[str, Field(max_length=63)]] | None = Field(
        None,
        max_length=32,
        description="Labels that a worker's node must have.",
        json_schema_extra=editable_while_suspended(),
    )
    tolerations: list[Toleration] | None = Field(
        None, max_length=32, description="Taints that workers tolerate.", json_schema_extra=editable_while_suspended()
    )
    priority_class_name: DnsName | None = Field(
        None, description="PriorityClass of the workers.", json_schema_extra=editable_while_suspended()
    )
    template: PodTemplate | None = Field(
        None,
        description="A standard pod template for the workers. The fields image, resources, env, envFrom, volumes, "
        "volumeMounts, nodeSelector, tolerations and priorityClassName are merged into it and take precedence.",
        json_schema_extra=editable_while_suspended(),
    )
    strategy: Strategy | None = Field(
        None,
        description="How the model is parallelized and how its replicas are synchronized. A command that trains with "
        "DDP can have compression, modelAveraging and diLoCo. All else needs an entrypoint.",
        json_schema_extra=immutable(),
    )
    checkpoint: CheckpointSpec | None = Field(
        None,
        description="Saves checkpoints to a volume or a bucket. Without it, training restarts from step 0 after a "
        "failure that leaves no snapshot.",
        json_schema_extra=immutable(),
    )
    recovery: Recovery = Field(
        default_factory=lambda: Recovery.model_validate({}), description="How the job responds to worker failures."
    )
    evaluation: Evaluation | None = Field(
        None, description="Evaluation during training (entrypoint jobs).", json_schema_extra=immutable()
    )
    preflight: Preflight | None = Field(
        None,
        description="Checks each device with a known computation, and pairs of pods with an all-reduce, before "
        "training and after a hardware fault. A pod that is wrong, hangs or is slow moves to another node. An empty "
        "object turns the check on.",
        json_schema_extra=editable_while_suspended(),
    )
    suspend: bool = Field(
        False,
        description="If true, the workers save a checkpoint and their pods are deleted. Set it back to false to resume "
        "from that checkpoint. The image, the resources, the placement and the workers can be changed meanwhile.",
    )
    active_deadline_seconds: int | None = Field(
        None, ge=1, le=MAX_SECONDS, description="The job fails if it is active (not suspended) for longer than this."
    )
    startup_deadline_seconds: int | None = Field(
        None,
        ge=1,
        le=MAX_SECONDS,
        description="The job fails if it does not reach Running for the first time within this time.",
    )
    ttl_seconds_after_finished: int | None = Field(
        None,
        ge=0,
        le=MAX_SECONDS,
        description="The job is deleted this many seconds after it finishes. Its claim is kept, unless "
        "spec.checkpoint.volume.whenDeleted is Delete.",
    )
    clean_pod_policy: Literal["Running", "All", "None"] = Field(
        "Running",
        description="Which pods are deleted when the job finishes: "
        "Running (terminated pods are kept for their logs), All "
        "or None.",
    )
    queue_name: Annotated[str, Field(max_length=63, pattern=r"^[a-z0-9]([-a-z0-9.]*[a-z0-9])?$")] | None = Field(
        None,
        description="Name of the Kueue LocalQueue in which the job waits for quota. It takes precedence over the "
        "label kueue.x-k8s.io/queue-name, which the operator sets to this value.",
        json_schema_extra=editable_while_suspended(),
    )
    managed_by: Annotated[str, Field(max_length=63)] | None = Field(
        None,
        description="The controller that reconciles this job. The operator ignores the job unless this is unset or "
        "disttrain.dev/operator.",
        json_schema_extra=immutable(),
    )
