"""Builds a job's manifest from the options of `disttrain run`, which override the fields of a job file.

It does no I/O, and applies to runs on a cluster and to local runs alike.
"""

from __future__ import annotations

import json
import re
import zlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path, PurePath
from typing import Any

from disttrain.sdk.errors import BadInput
from disttrain_contract import labels
from disttrain_contract.env import LOCAL_IMAGE
from disttrain_contract.remote import SCHEMES, URL_PATTERN
from disttrain_operator.manifests import raw
from disttrain_operator.manifests.template import build_user_pod_spec, list_containers

Manifest = dict[str, Any]

DEFAULT_VOLUME = {"size": "10Gi"}
MAX_UPLOAD_BYTES = 250 * 2**20
_MAX_NAME = 32
"""Leaves room for the time in the name of a default output directory."""
_GPU = "nvidia.com/gpu"
_SCRIPT = re.compile(r"[\w./-]+\.(py|sh)\b")


@dataclass(frozen=True, slots=True, kw_only=True)
class JobOptions:
    """The options that describe a run. None and empty values leave a field as it is in the file or the resumed job.

    Attributes:
        filename: A job file to start from.
        command: The program, or the arguments of `entrypoint`.
        entrypoint: A function that returns a Task, as `module:function`.
        name: The job's name. By default, it is `name_prefix` and a random suffix.
        name_prefix: The start of a generated name. Defaults to the name of the script.
        image: The workers' image. Defaults to the cluster's default image.
        workers: The number of worker pods.
        processes_per_worker: Ranks in each worker. Defaults to one per GPU, or one.
        gpus: NVIDIA GPUs of each worker.
        cpus: CPUs that each worker requests, as a Kubernetes quantity.
        memory: Memory of each worker, as a Kubernetes quantity.
        runtime: The name of a TrainRuntime of the namespace, or else of a ClusterTrainRuntime.
        queue: The Kueue LocalQueue in which the job waits for quota.
        env: Variables, as `NAME=VALUE`.
        secrets: Secrets whose keys become variables, as `NAME` or `NAME:KEY,KEY`.
        volumes: Claims to mount, as `CLAIM:PATH` or `CLAIM:PATH:ro`.
        pip: Requirements files.
        packages: Requirements, such as `peft>=0.18`.
        directory: The directory to upload, or None for only `extra_files`.
        extra_files: Further files of the upload, by relative path.
        include: Patterns of files to upload although a rule leaves them out, in the syntax of .gitignore.
        exclude: Patterns of further files to leave out.
        max_upload_bytes: The limit on the total size of the files, before compression.
        storage_size: The size of the claim that is created for the job, such as `100Gi`.
        storage_class: The StorageClass of that claim.
        access_mode: The access mode of that claim. By default, it is ReadWriteMany if the cluster has it.
        claim: An existing claim to use instead.
        storage: The URL of a bucket that holds all of the job's files, so that the job needs no claim.
        remote: The URL of remote storage for checkpoints.
        seed: The seed of a Task.
        every_steps: Steps between checkpoints.
        every_seconds: Seconds between checkpoints.
        keep: The number of checkpoints to keep.
        resume_job: An earlier job whose name, folder and checkpoints this run takes over.
        resume: The value of `spec.checkpoint.resume`.
        from_step: The step of an older checkpoint to continue from (`spec.checkpoint.resumeFromStep`).
        resume_loops: Whether the training loops of an unchanged script continue where they stopped.
        require_exact: Whether the job fails if a recovery loses some state, or would lose it.
        allow_incomplete: Whether the job continues from an incomplete state, instead of going back or failing.
        allow_batch_change: Whether a script may continue with any number of workers, and another global batch.
        snapshot_every_steps: The steps between snapshots in memory. By default, they take 0.1 to 0.5 % of the time.
        hold_seconds: How long the job waits for `Client.update` with its pods, if its program would make it fail.
        preflight: Whether the devices and the network are checked before training and after a hardware fault.
        compression: `spec.strategy.compression`, as its method and any further fields, such as `powerSGD,rank=8`.
        synchronization: `spec.strategy.synchronization` in the same form, such as `modelAveraging,everySteps=20`.
    """

    filename: str | None = None
    command: tuple[str, ...] = ()
    entrypoint: str | None = None
    name: str | None = None
    name_prefix: str | None = None
    image: str | None = None
    workers: int | None = None
    processes_per_worker: int | None = None
    gpus: int | None = None
    cpus: str | None = None
    memory: str | None = None
    runtime: str | None = None
    queue: str | None = None
    env: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()
    pip: tuple[str, ...] = ()
    packages: tuple[str, ...] = ()
    directory: Path | None = Path()
    extra_files: Mapping[str, bytes] = field(default_factory=dict)
    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()
    max_upload_bytes: int = MAX_UPLOAD_BYTES
    storage_size: str | None = None
    storage_class: str | None = None
    access_mode: str | None = None
    claim: str | None = None
    storage: str | None = None
    remote: str | None = None
    seed: int | None = None
    every_steps: int | None = None
    every_seconds: int | None = None
    keep: int | None = None
    resume_job: str | None = None
    resume: str | None = None
    from_step: int | None = None
    resume_loops: bool | None = None
    require_exact: bool | None = None
    allow_incomplete: bool | None = None
    allow_batch_change: bool | None = None
    snapshot_every_steps: int | None = None
    hold_seconds: int | None = None
    preflight: bool | None = None
    compression: str | None = None
    synchronization: str | None = None


def build_base_job(options: JobOptions) -> Manifest:
    """Return the job to which the options apply if there is no file. It has no image yet.

    Raises:
        BadInput: The options name no program.
    """
    if not options.command and options.entrypoint is None:
        raise BadInput("there is nothing to run", hint="add a command such as -- python train.py, or -f FILE")
    return {
        "apiVersion": labels.API_VERSION,
        "kind": labels.KIND,
        "metadata": {"name": _choose_name(options)},
        "spec": {"checkpoint": {"volume": DEFAULT_VOLUME}},
    }


def fill_cluster_fields(spec: object) -> None:
    """Add the image and the volume that validation requires to the spec of a local run.

    Without a volume, a task would also lose its model.
    """
    if not isinstance(spec, dict):
        return  # Validation reports this.
    if not spec.keys() & {"image", "template", "runtimeRef"}:
        spec["image"] = LOCAL_IMAGE
    checkpoint = spec.get("checkpoint", {} if spec.keys() & {"source", "pip", "entrypoint"} else None)
    if isinstance(checkpoint, dict) and not checkpoint.keys() & {"volume", "remote"}:
        spec["checkpoint"] = checkpoint | {"volume": DEFAULT_VOLUME}


def apply_options(job: Manifest, options: JobOptions) -> Manifest:
    """Return the job with the fields that the options set, except for its name, its source and its packages.

    Each of `options.secrets` must list its keys.

    Raises:
        BadInput: An option is malformed, or contradicts another one.
    """
    if not isinstance(job.get("spec"), Mapping):
        return job  # Validation reports this.
    spec = _apply_strategy(_apply_program(dict(job["spec"]), options), options)
    spec |= _without_none(
        image=options.image, workers=options.workers, processesPerWorker=options.processes_per_worker, seed=options.seed
    )
    spec |= _without_none(runtimeRef={"name": options.runtime} if options.runtime else None, queueName=options.queue)
    settings = _without_none(
        resumeLoops=options.resume_loops,
        requireExact=options.require_exact,
        allowIncomplete=options.allow_incomplete,
        allowBatchChange=options.allow_batch_change,
        snapshotEverySteps=options.snapshot_every_steps,
        holdSeconds=options.hold_seconds,
    )
    if settings and isinstance(recovery := spec.get("recovery") or {}, Mapping):
        spec["recovery"] = {**recovery, **settings}
    if options.preflight is not None:
        limits = spec.pop("preflight", None) or {}
        spec |= {"preflight": limits} if options.preflight else {}
    variables = [variable for secret in options.secrets for variable in _refer_to_secret(secret)]
    variables += [{"name": name, "value": value} for name, value in _parse_env(options.env).items()]
    spec = _merge_list(spec, "env", variables, key="name")
    claims = {mount["mountPath"]: (volume, mount) for volume, mount in map(_parse_volume, options.volumes)}.values()
    spec = _merge_list(spec, "volumes", [volume for volume, _ in claims], key="name")
    spec = _drop_unused_volumes(
        _merge_list(spec, "volumeMounts", [mount for _, mount in claims], key="mountPath"), spec
    )
    return job | {"spec": _apply_checkpoint(_apply_resources(spec, options), options)}


def parse_secret(text: str) -> tuple[str, list[str]]:
    """Return the name and the keys in `NAME` or `NAME:KEY,KEY`. Raises BadInput if it is malformed."""
    name, colon, keys = text.partition(":")
    if "=" in text:  # The text may be a credential, so it is not repeated.
        raise BadInput(
            "--secret takes the name of a Kubernetes Secret, not a value",
            hint="kubectl create secret generic NAME --from-literal=KEY=VALUE, then pass --secret NAME",
        )
    if not re.fullmatch(r"[a-z0-9]([-a-z0-9.]*[a-z0-9])?", name) or (colon and not all(keys.split(","))):
        raise BadInput(
            f"--secret {text} does not name a Secret",
            hint="write --secret NAME or --secret NAME:KEY, where NAME is in lowercase (kubectl get secrets)",
        )
    return name, keys.split(",") if keys else []


def make_name_prefix(text: str) -> str:
    """Return the start of a valid job name, such as `fine-tune` for `Fine_Tune`."""
    return re.sub(r"[^a-z0-9]+", "-", text.lower()).lstrip("-0123456789")[:_MAX_NAME].rstrip("-") or "job"


def _merge_list(spec: Manifest, name: str, added: Sequence[Manifest], key: str) -> Manifest:
    """Append items to a list of the spec. Each replaces the earlier items that have the same key."""
    if not added or not isinstance(existing := spec.get(name) or [], list):
        return spec
    by_key = {item[key]: item for item in added}
    kept = [item for item in existing if not isinstance(item, Mapping) or item.get(key) not in by_key]
    return spec | {name: [*kept, *by_key.values()]}


def _refer_to_secret(text: str) -> list[Manifest]:
    name, keys = parse_secret(text)
    return [{"name": key, "valueFrom": {"secretKeyRef": {"name": name, "key": key}}} for key in keys]


def _drop_unused_volumes(spec: Manifest, previous: Manifest) -> Manifest:
    """Remove the volumes whose mounts have been replaced. A pod would still wait for their claims."""

    def list_mounted(job_spec: Manifest) -> set[str | None]:
        containers = list_containers(build_user_pod_spec(job_spec))
        return {raw.text(mount, "name") for container in containers for mount in raw.objects(container, "volumeMounts")}

    unused = list_mounted(previous) - list_mounted(spec)
    if not unused:
        return spec
    return spec | {"volumes": [v for v in raw.objects(spec, "volumes") if raw.text(v, "name") not in unused]}


def _parse_volume(text: str) -> tuple[Manifest, Manifest]:
    """Return the volume and the mount for `CLAIM:PATH[:ro]`."""
    match = re.fullmatch(r"([a-z0-9][-a-z0-9.]*):(/[^:]*?)/?(?::(ro|rw))?", text)
    if match is None:
        raise BadInput(
            f"--volume {text} is not the name of a claim and an absolute path",
            hint="write --volume CLAIM:/PATH, or CLAIM:/PATH:ro to mount it read-only",
        )
    claim, path, mode = match.groups()
    # The digest keeps the name unique if a claim is mounted twice.
    name = f"{make_name_prefix(claim)}-{zlib.crc32(path.encode(errors='replace')):08x}"
    mount: Manifest = {"name": name, "mountPath": path, **({"readOnly": True} if mode == "ro" else {})}
    return {"name": name, "persistentVolumeClaim": {"claimName": claim}}, mount


def _apply_resources(spec: Manifest, options: JobOptions) -> Manifest:
    if options.gpus is not None and options.gpus < 0:
        raise BadInput(f"--gpus is {options.gpus}, but must not be negative")
    gpus = None if options.gpus is None else str(options.gpus)
    given = _without_none(**{"cpu": options.cpus, "memory": options.memory, _GPU: gpus})
    if not given or not isinstance(old := spec.get("resources") or {}, Mapping):
        return spec
    # CPUs get no limit, because throttling one worker slows down all of them. See `fit_to_namespace`.
    added = {
        "requests": _without_none(cpu=options.cpus, memory=options.memory),
        "limits": _without_none(**{"memory": options.memory, _GPU: gpus if options.gpus else None}),
    }
    resources = dict(old)
    for kind, values in added.items():
        if isinstance(existing := resources.pop(kind, None) or {}, Mapping):
            existing = {name: value for name, value in existing.items() if name not in given} | values
        resources |= {kind: existing} if existing else {}
    return {name: value for name, value in spec.items() if name != "resources"} | _without_none(
        resources=resources or None
    )


def _apply_checkpoint(spec: Manifest, options: JobOptions) -> Manifest:
    modes = options.access_mode and [options.access_mode]
    created = _without_none(size=options.storage_size, storageClassName=options.storage_class, accessModes=modes)
    if options.claim is not None and created:
        raise BadInput(
            "--claim names an existing claim, but --storage-size, --storage-class and --access-mode describe a new one",
            hint="remove either",
        )
    if options.storage is not None:
        _check_storage(options.storage, has_alternative=bool(created or options.claim or options.remote))
    interval = _without_none(everySteps=options.every_steps, everySeconds=options.every_seconds)
    settings = interval | _without_none(
        keep=options.keep,
        resume=options.resume,
        resumeFromStep=options.from_step,
        remote=options.storage or options.remote,
    )
    if not isinstance(checkpoint := spec.get("checkpoint") or {"volume": DEFAULT_VOLUME}, Mapping):
        return spec
    if options.resume_job is not None and not checkpoint.get("resume"):
        settings.setdefault("resume", "IfUnchanged")  # The default would not continue a job that has succeeded.
    if options.claim is not None:
        settings["volume"] = {"claimName": options.claim}
    elif created:
        volume = checkpoint.get("volume")
        settings["volume"] = {**(volume if isinstance(volume, Mapping) and "size" in volume else DEFAULT_VOLUME)}
        settings["volume"] |= created
    if not settings:
        return spec
    replaced = ["everySteps", "everySeconds"] if interval else []
    replaced += ["volume"] if options.storage else []
    return spec | {"checkpoint": {name: value for name, value in checkpoint.items() if name not in replaced} | settings}


def _check_storage(url: str, *, has_alternative: bool) -> None:
    if not re.fullmatch(URL_PATTERN, url):  # The text may contain a credential, so it is not repeated.
        raise BadInput(
            f"--storage takes the URL of a bucket ({', '.join(SCHEMES)}), without credentials or a query",
            hint="write --storage s3://BUCKET/PREFIX, or use --storage-size or --storage-class for a claim",
        )
    if has_alternative:
        raise BadInput(
            "--storage replaces the job's claim, so it cannot be combined with --claim, --storage-size, "
            "--storage-class, --access-mode or --checkpoint-remote",
            hint="remove them, or remove --storage and use --checkpoint-remote for a claim with copies in a bucket",
        )


def _apply_strategy(spec: Manifest, options: JobOptions) -> Manifest:
    given = _without_none(compression=options.compression, synchronization=options.synchronization)
    if not given or not isinstance(strategy := spec.get("strategy") or {}, Mapping):
        return spec
    return spec | {"strategy": {**strategy, **{name: _parse_method(name, text) for name, text in given.items()}}}


def _parse_method(option: str, text: str) -> Manifest:
    """Return a section of `spec.strategy` for `METHOD[,FIELD=VALUE...]`. The job's validation checks its fields."""
    method, *fields = text.split(",")
    try:
        return {"method": method} | {name: json.loads(value) for name, value in (each.split("=") for each in fields)}
    except ValueError:
        raise BadInput(
            f"--{option} {text} is not a method followed by fields with a number, true or false",
            hint="write, for example, --compression powerSGD,rank=8 or --synchronization modelAveraging,everySteps=20",
        ) from None


def _apply_program(spec: Manifest, options: JobOptions) -> Manifest:
    if options.entrypoint is None and not options.command:
        return spec
    others = {name: value for name, value in spec.items() if name not in ("entrypoint", "command", "args")}
    entrypoint = options.entrypoint or spec.get("entrypoint")
    if entrypoint is not None:
        return others | _without_none(entrypoint=entrypoint, args=list(options.command) or None)
    # spec.args may be longer than spec.command. The split is after the script, where people would make it.
    end = next((i + 1 for i, word in enumerate(options.command) if word.endswith(".py")), len(options.command))
    return others | _without_none(command=list(options.command[:end]), args=list(options.command[end:]) or None)


def _parse_env(assignments: Sequence[str]) -> dict[str, str]:
    if malformed := [text for text in assignments if "=" not in text]:
        raise BadInput(f"--env {malformed[0]} has no value", hint=f"write --env {malformed[0]}=VALUE")
    return {name: _escape_value(value) for name, _, value in (text.partition("=") for text in assignments)}


def _escape_value(value: str) -> str:
    """Keep the kubelet from turning `$$` into `$`. As in an argument, `$(NAME)` is a reference and `$$(NAME)` text."""
    return re.sub(r"\$\$(?!\([A-Za-z_][\w.-]*\))", "$$$$", value)


def _choose_name(options: JobOptions) -> str:
    """Return a valid job name from the script or the entry point, such as `fine-tune` for `fine_tune.py`."""
    script = _SCRIPT.search(" ".join(options.command))
    source = options.entrypoint.partition(":")[0] if options.entrypoint else PurePath(script[0]).stem if script else ""
    return make_name_prefix(source)


def _without_none(**fields: object) -> Manifest:
    return {name: value for name, value in fields.items() if value is not None}
