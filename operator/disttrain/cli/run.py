"""The `run` command, which builds a job from a command line or a file and runs it.

`disttrain.sdk.run.options` turns the options into a manifest, independently of where the job runs. `cluster_run` runs
it on a cluster, and `local_run` on this machine.
"""

from __future__ import annotations

import os
import re
from enum import StrEnum
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from disttrain.cli import options, session

if TYPE_CHECKING:
    from disttrain.cli.render.rerun import Invocation


class RunOutput(StrEnum):
    """The formats in which `run` prints the job."""

    JSON = "json"
    YAML = "yaml"
    NAME = "name"


class AccessMode(StrEnum):
    """The access modes of a claim that `run` creates."""

    READ_WRITE_MANY = "ReadWriteMany"
    READ_WRITE_ONCE = "ReadWriteOnce"


class Resume(StrEnum):
    """The values of `spec.checkpoint.resume`."""

    IF_UNFINISHED = "IfUnfinished"
    IF_UNCHANGED = "IfUnchanged"
    ALWAYS = "Always"
    NEVER = "Never"


def _option(*names: str, metavar: str | None = None, help: str) -> Any:
    return typer.Option(*names, metavar=metavar, help=help, show_default=False)


CONTEXT_SETTINGS = {"allow_interspersed_args": False}
"""Everything from the first word of the command on belongs to the command, as with torchrun."""

Command = Annotated[
    list[str] | None,
    typer.Argument(
        metavar="-- COMMAND [ARGS]...", help="The program to run, or the arguments of --entrypoint.", show_default=False
    ),
]
Local = Annotated[bool, _option("--local", help="Run on this machine, without Kubernetes.")]
File = Annotated[str | None, _option("--filename", "-f", metavar="FILE", help="Job file. Other options override it.")]
Workers = Annotated[int | None, _option("--workers", metavar="N", help="Number of workers. Defaults to 1.")]
Processes = Annotated[
    int | None,
    _option("--processes-per-worker", metavar="N", help="Ranks in each worker. Defaults to one per GPU, or one."),
]
Env = Annotated[list[str] | None, _option("--env", "-e", metavar="NAME=VALUE", help="Set a variable. Can be repeated.")]
Entrypoint = Annotated[
    str | None, _option("--entrypoint", metavar="MODULE:FUNCTION", help="Train the Task that this function returns.")
]
Seed = Annotated[int | None, _option("--seed", metavar="N", help="Seed of the Task.")]
OutputDir = Annotated[
    Path | None,
    _option(
        "--output-dir",
        metavar="DIR",
        help="With --local, the directory for checkpoints, logs and the status ($DISTTRAIN_JOB_DIR). Use it again to "
        "continue an unfinished run. Defaults to a new directory in ./disttrain-runs.",
    ),
]
EverySteps = Annotated[int | None, _option("--checkpoint-every-steps", metavar="N", help="Steps between checkpoints.")]
EverySeconds = Annotated[
    int | None, _option("--checkpoint-every-seconds", metavar="N", help="Seconds between checkpoints.")
]
Keep = Annotated[int | None, _option("--checkpoint-keep", metavar="N", help="Number of checkpoints to keep.")]
ResumeOption = Annotated[
    Resume | None,
    _option(
        "--checkpoint-resume",
        metavar="POLICY",
        help="Whether to continue from the checkpoints of an earlier job. IfUnchanged, which --resume implies, "
        "refuses if the files, the command, the image, the packages or the variables have changed. IfUnfinished, the "
        "default, does the same, but starts from step 0 if that job has succeeded. The others are Always and Never.",
    ),
]
FromStep = Annotated[
    int | None,
    _option(
        "--from-step",
        metavar="N",
        help="With --resume, continue from the checkpoint of this step. Later ones are kept under another name.",
    ),
]
Fresh = Annotated[bool, _option("--fresh", help="The same as --checkpoint-resume Never.")]
ResumeLoops = Annotated[
    bool | None,
    _option(
        "--resume-loops/--no-resume-loops",
        help="After a failure or a stop, continue the script's own training loops at the step where they were.",
    ),
]
SnapshotEverySteps = Annotated[
    int | None,
    _option(
        "--snapshot-every-steps",
        metavar="N",
        help="Steps between snapshots in memory. By default, they take 0.1 to 0.5 % of the time.",
    ),
]
AllowIncomplete = Annotated[
    bool | None,
    _option(
        "--allow-incomplete/--no-allow-incomplete",
        help="Continue from the newest state even if it is incomplete, instead of going back or failing.",
    ),
]
AllowBatchChange = Annotated[
    bool | None,
    _option(
        "--allow-batch-change/--no-allow-batch-change",
        help="Let a script continue with any number of workers, although its global batch then changes.",
    ),
]
RequireExact = Annotated[
    bool | None,
    _option(
        "--require-exact/--no-require-exact",
        help="Fail instead of continuing if a recovery loses some state, or would lose it.",
    ),
]
Compression = Annotated[
    str | None,
    _option(
        "--compression",
        metavar="METHOD[,FIELD=VALUE]",
        help="Compress what the replicas exchange, with powerSGD, topK, bf16 or fp16. Example: powerSGD,rank=8.",
    ),
]
Synchronization = Annotated[
    str | None,
    _option(
        "--synchronization",
        metavar="METHOD[,FIELD=VALUE]",
        help="Synchronize the replicas with modelAveraging, diLoCo or, for a Task, any other method. Example: "
        "modelAveraging,everySteps=20.",
    ),
]
Format = Annotated[
    RunOutput | None,
    _option("--output", "-o", metavar="json|yaml|name", help="Print the job on stdout, and the logs on stderr."),
]
Preflight = Annotated[
    bool | None,
    _option(
        "--preflight/--no-preflight",
        help="Check the devices and the network before training, and replace workers that are faulty or slow.",
    ),
]
Gpus = Annotated[int | None, _option("--gpus", metavar="N", help="NVIDIA GPUs of each worker.")]
Runtime = Annotated[
    str | None,
    _option("--runtime", metavar="NAME", help="TrainRuntime or ClusterTrainRuntime from which the pods start."),
]
Queue = Annotated[str | None, _option("--queue", metavar="NAME", help="Kueue LocalQueue in which the job waits.")]
Cpus = Annotated[str | None, _option("--cpus", metavar="N", help="CPUs that each worker requests.")]
Memory = Annotated[str | None, _option("--memory", metavar="SIZE", help="Memory of each worker, such as 16Gi.")]
Image = Annotated[
    str | None,
    _option(
        "--image",
        metavar="IMAGE",
        help="Any image with Python and PyTorch. Defaults to $DISTTRAIN_DEFAULT_IMAGE or the cluster's default.",
    ),
]
Pip = Annotated[
    list[str] | None,
    _option("--pip", metavar="FILE|PACKAGE", help="A requirements file or a package to install once. Can be repeated."),
]
Secrets = Annotated[
    list[str] | None,
    _option("--secret", metavar="NAME[:KEY,...]", help="Set a variable for each key of this Secret. Can be repeated."),
]
Volumes = Annotated[
    list[str] | None,
    _option("--volume", metavar="CLAIM:PATH[:ro]", help="Mount an existing PersistentVolumeClaim. Can be repeated."),
]
Name = Annotated[
    str | None, _option("--name", metavar="NAME", help="Name of the job. Defaults to the script's name and a suffix.")
]
ResumeJob = Annotated[
    str | None,
    _option("--resume", metavar="JOB", help="Continue in the folder of a finished, suspended or deleted job."),
]
UpdateJob = Annotated[
    str | None,
    _option(
        "--update",
        metavar="JOB",
        help="Let an unfinished job continue in its pods with the current files, and with any new command or --pip.",
    ),
]
Hold = Annotated[
    str | None,
    _option(
        "--hold",
        metavar="DURATION",
        help="If an error of the program would fail the job, keep its pods this long for --update. Example: 15m.",
    ),
]
Detach = Annotated[bool, _option("--detach", "-d", help="Print the job's name and exit once it is created.")]
DryRun = Annotated[bool, _option("--dry-run", help="Print the job's manifest without uploading or creating anything.")]
ListFiles = Annotated[bool, _option("--list-files", help="Show what would be uploaded and what is left out, and exit.")]
Include = Annotated[
    list[str] | None,
    _option("--include", metavar="PATTERN", help="Upload these files although they are ignored. Can be repeated."),
]
Exclude = Annotated[
    list[str] | None, _option("--exclude", metavar="PATTERN", help="Do not upload these files. Can be repeated.")
]
MaxUploadSize = Annotated[
    str | None, _option("--max-upload-size", metavar="SIZE", help="Limit on the uploaded files. Defaults to 250Mi.")
]
Storage = Annotated[
    str | None,
    _option(
        "--storage",
        metavar="URL",
        help="Keep the job's files in a bucket, such as s3://BUCKET/PREFIX, instead of on a claim. The workers can "
        "then run on any node. Pass credentials with --secret, or a service account with --runtime.",
    ),
]
StorageSize = Annotated[
    str | None, _option("--storage-size", metavar="SIZE", help="Size of the job's claim. Defaults to 10Gi.")
]
StorageClass = Annotated[
    str | None, _option("--storage-class", metavar="NAME", help="StorageClass of the job's claim.")
]
AccessModeOption = Annotated[
    AccessMode | None,
    _option(
        "--access-mode",
        metavar="MODE",
        help="Access mode of the job's claim: ReadWriteMany, or ReadWriteOnce, which keeps the job on one node. "
        "Defaults to the first that the cluster supports.",
    ),
]
Claim = Annotated[
    str | None, _option("--claim", metavar="NAME", help="Put the job's folder on this claim instead of a new one.")
]
Remote = Annotated[
    str | None,
    _option("--checkpoint-remote", metavar="URL", help="Also copy checkpoints to remote storage, such as s3://BUCKET."),
]


def run(
    parsed: typer.Context,
    command: Command = None,
    workers: Workers = None,
    gpus: Gpus = None,
    cpus: Cpus = None,
    memory: Memory = None,
    runtime: Runtime = None,
    queue: Queue = None,
    processes_per_worker: Processes = None,
    image: Image = None,
    pip: Pip = None,
    env: Env = None,
    secrets: Secrets = None,
    volumes: Volumes = None,
    name: Name = None,
    resume_job: ResumeJob = None,
    update_job: UpdateJob = None,
    hold: Hold = None,
    from_step: FromStep = None,
    detach: Detach = False,
    local: Local = False,
    output_dir: OutputDir = None,
    dry_run: DryRun = False,
    output: Format = None,
    list_files: ListFiles = False,
    include: Include = None,
    exclude: Exclude = None,
    max_upload_size: MaxUploadSize = None,
    storage: Storage = None,
    storage_size: StorageSize = None,
    storage_class: StorageClass = None,
    access_mode: AccessModeOption = None,
    claim: Claim = None,
    filename: File = None,
    entrypoint: Entrypoint = None,
    seed: Seed = None,
    every_steps: EverySteps = None,
    every_seconds: EverySeconds = None,
    keep: Keep = None,
    remote: Remote = None,
    resume: ResumeOption = None,
    fresh: Fresh = False,
    resume_loops: ResumeLoops = None,
    require_exact: RequireExact = None,
    allow_incomplete: AllowIncomplete = None,
    allow_batch_change: AllowBatchChange = None,
    snapshot_every_steps: SnapshotEverySteps = None,
    compression: Compression = None,
    synchronization: Synchronization = None,
    preflight: Preflight = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Upload the current directory, run a training script on the cluster, and stream its logs.

    Example: disttrain run --workers 2 --pip requirements.txt -- python train.py

    The upload leaves out files that .disttrainignore lists, untracked files that .gitignore lists, .env files, keys and
    virtual environments.
    Ctrl-C detaches, and the job keeps running.

    With --local, the same line runs on this machine. Ctrl-C then lets the workers save and stop, and a second Ctrl-C
    kills them.

    The exit code is the job's result: 0 succeeded, 1 failed, 2 rejected, 130 interrupted, 143 stopped by SIGTERM.
    """
    from disttrain.sdk.errors import BadInput
    from disttrain.sdk.run.options import MAX_UPLOAD_BYTES, JobOptions

    if fresh and resume not in (None, Resume.NEVER):
        raise BadInput(f"--fresh contradicts --checkpoint-resume {resume}", hint="remove one of them")
    if from_step is not None and resume_job is None and output_dir is None:
        raise BadInput("--from-step needs an earlier run", hint="add --resume JOB, or --output-dir for a local run")
    job = JobOptions(
        filename=filename,
        command=tuple(command or ()),
        entrypoint=entrypoint,
        name=name,
        image=image,
        workers=workers,
        processes_per_worker=processes_per_worker,
        gpus=gpus,
        cpus=cpus,
        runtime=runtime,
        queue=queue,
        memory=check_size("--memory", memory),
        env=tuple(env or ()),
        secrets=tuple(secrets or ()),
        volumes=tuple(volumes or ()),
        pip=tuple(text for text in pip or () if is_requirements_file(text)),
        packages=tuple(text for text in pip or () if not is_requirements_file(text)),
        include=tuple(include or ()),
        exclude=tuple(exclude or ()),
        max_upload_bytes=parse_size("--max-upload-size", max_upload_size) if max_upload_size else MAX_UPLOAD_BYTES,
        storage=storage,
        storage_size=check_size("--storage-size", storage_size),
        storage_class=storage_class,
        access_mode=access_mode and access_mode.value,
        claim=claim,
        remote=remote,
        seed=seed,
        every_steps=every_steps,
        every_seconds=every_seconds,
        keep=keep,
        resume_job=resume_job,
        from_step=from_step,
        resume=Resume.NEVER.value if fresh else resume and resume.value,
        resume_loops=resume_loops,
        require_exact=require_exact,
        allow_incomplete=allow_incomplete,
        allow_batch_change=allow_batch_change,
        snapshot_every_steps=snapshot_every_steps,
        hold_seconds=parse_duration("--hold", hold) if hold is not None else None,
        preflight=preflight,
        compression=compression,
        synchronization=synchronization,
    )
    if local and (update_job is not None or hold is not None):
        raise BadInput(
            "--update and --hold keep the pods of a job on a cluster, and a local run has none",
            hint="repeat the local run with the same --output-dir and --checkpoint-resume Always",
        )
    if dry_run and update_job is not None:
        raise BadInput("--dry-run does not apply to --update", hint="--list-files shows what would be uploaded")
    if local and not list_files:
        from disttrain.cli.local_run import run_locally

        return run_locally(job, output_dir, output, _read_invocation(parsed), detach=detach, dry_run=dry_run)
    from disttrain.cli import cluster_run

    if list_files:
        return cluster_run.list_files(job)
    if output_dir is not None:
        raise BadInput(
            "--output-dir applies only to --local, because a job on a cluster writes to its claim or bucket",
            hint="put options of your script after it, as in: -- python train.py --output-dir out",
        )
    connect = partial(session.client, kubeconfig, context, namespace)
    if dry_run:
        return cluster_run.print_manifest(connect, job, namespace, output or RunOutput.YAML)
    if update_job is not None:
        return cluster_run.update_on_cluster(
            connect(), update_job, job, _read_invocation(parsed), detach=detach, output=output
        )
    return cluster_run.run_on_cluster(connect(), job, _read_invocation(parsed), detach=detach, output=output)


def _read_invocation(parsed: typer.Context) -> Invocation:
    """Return the options that the command line has set, and its command."""
    from disttrain.cli.render.rerun import Invocation

    given: list[tuple[str, str | None]] = []
    for parameter in parsed.command.params:
        source = parsed.get_parameter_source(parameter.name or "")
        if parameter.name == "command" or source is None or source.name != "COMMANDLINE":
            continue
        value = parsed.params[parameter.name or ""]
        name = max(parameter.secondary_opts if value is False else parameter.opts, key=len)
        if isinstance(value, bool):
            given.append((name, None))
        else:
            given += [(name, str(each)) for each in (value if parameter.multiple else [value])]
    return Invocation(given, tuple(parsed.params["command"] or ()))


def is_requirements_file(text: str) -> bool:
    """Tell a file, even a missing one, from a requirement such as `peft`, `./my-package` or a wheel."""
    if "://" in text or text.endswith((".whl", ".tar.gz", ".zip")):
        return False
    return text.endswith((".txt", ".in")) or os.path.isfile(text)  # noqa: PTH113 - It accepts any string.


def parse_size(option: str, text: str) -> int:
    """Return the bytes in a quantity such as `500Mi` or `2G`."""
    from disttrain.sdk.errors import BadInput
    from disttrain_operator.manifests import quantity

    size = quantity.parse(text)
    # Kubernetes would take 16 for 16 bytes, and 16m for a fraction of one.
    if size is None or size < 0 or not text.rstrip("i").endswith(tuple("kKMGT")):
        raise BadInput(f"{option} {text} is not a size with a unit", hint="write, for example, 500Mi or 16Gi")
    return int(size)


def parse_duration(option: str, text: str) -> int:
    """Return the seconds in a duration as kubectl takes it, such as `90s`, `15m` or `1h30m`."""
    from disttrain.sdk.errors import BadInput

    match = re.fullmatch(r"0|(?=.)(?:(\d{1,5})h)?(?:(\d{1,7})m)?(?:(\d{1,9})s)?", text)
    if match is None:
        raise BadInput(f"{option} {text} is not a duration with a unit", hint="write, for example, 90s, 15m or 1h30m")
    hours, minutes, seconds = (int(part or 0) for part in match.groups())
    return 3600 * hours + 60 * minutes + seconds


def check_size(option: str, text: str | None) -> str | None:
    """Return the value of an option, or raise `BadInput` if it is not a size."""
    if text is not None:
        parse_size(option, text)
    return text
