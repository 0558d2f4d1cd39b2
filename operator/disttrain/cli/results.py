"""The `ls`, `cp`, `export` and `checkpoints` commands, which reach a job's volume through a short-lived pod."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from disttrain.cli import options, session
from disttrain.cli.exits import CliExitCode
from disttrain_contract.sizes import format_size

if TYPE_CHECKING:
    from disttrain.sdk import CheckpointInfo, Downloaded, Exported, FileInfo
    from disttrain.sdk.cluster import ClusterClient
    from disttrain.sdk.volume.files import JobFiles


class ListFormat(StrEnum):
    """The output formats of `ls` and `checkpoints`."""

    TABLE = "table"
    JSON = "json"
    NAME = "name"


Format = Annotated[ListFormat, typer.Option("--output", "-o", metavar="table|json|name", help="Output format.")]
_JOB_PATH = re.compile(r"[a-z0-9][-a-z0-9.]*:")
_PATH_HELP = (
    "PATH is relative to the job's working directory, as in your script. /PATH is in the job's folder on the volume, "
    "and @latest is the newest checkpoint."
)
Listed = Annotated[str, typer.Argument(metavar="JOB[:PATH]", help=f"What to list. {_PATH_HELP}", show_default=False)]
Source = Annotated[
    str,
    typer.Argument(
        metavar="SOURCE",
        help=f"What to copy: JOB:PATH, or a local path. {_PATH_HELP}",
        show_default=False,
    ),
]
Dest = Annotated[
    str,
    typer.Argument(
        metavar="DEST",
        help="The path of the copy: a local one, or JOB:PATH. With . or a trailing slash, "
        "the copy is put into that directory.",
        show_default=False,
    ),
]
ExportSource = Annotated[
    str,
    typer.Argument(
        metavar="JOB",
        help="The name of a job, the output directory of a local run, or the folder of a checkpoint.",
        show_default=False,
    ),
]
ExportDest = Annotated[
    str, typer.Argument(metavar="DEST", help="A directory that is empty or does not exist.", show_default=False)
]
Step = Annotated[
    int | None,
    typer.Option("--step", metavar="N", help="The checkpoint to export. Defaults to the newest.", show_default=False),
]
WithBase = Annotated[bool, typer.Option("--with-base", help="Also write the base model of an adapter, to DEST/base.")]
AllowPickle = Annotated[
    bool,
    typer.Option(
        "--allow-pickle", help="Do not ask before unpickling FSDP or ZeRO shards, which can run code on this machine."
    ),
]
Local = Annotated[bool, typer.Option("--local", help="JOB names a run of `run --local` in ./disttrain-runs.")]
Recursive = Annotated[bool, typer.Option("--recursive", "-R", help="List subdirectories too.")]
Verify = Annotated[bool, typer.Option("--verify", help="Read every file and compare it with its digest.")]


def list_files(
    source: Listed,
    recursive: Recursive = False,
    output: Format = ListFormat.TABLE,
    claim: options.Claim = None,
    storage: options.Storage = None,
    secret: options.StorageSecrets = None,
    service_account: options.StorageAccount = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """List the files that a job has saved, even after it was deleted."""
    name, _, path = source.partition(":")
    bucket = options.parse_bucket(storage, secret, service_account)
    client = session.client(kubeconfig, context, namespace)
    with (
        session.interrupt_on_signals(),
        client.open_files(name, claim=claim, storage=bucket, on_status=session.note) as files,
    ):
        found = files.list(path, recursive=recursive)
    _print_rows(found, output, ("SIZE", "AGE", "PATH"), _format_file)
    if not found and output is ListFormat.TABLE:
        session.note("no files")
    return CliExitCode.SUCCEEDED


def copy(
    source: Source,
    dest: Dest,
    claim: options.Claim = None,
    storage: options.Storage = None,
    secret: options.StorageSecrets = None,
    service_account: options.StorageAccount = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Copy a file or directory from or to a job's volume, and verify it.

    Nothing is replaced before all files are complete. Repeat the command to continue an interrupted copy.
    """
    from disttrain.sdk.errors import BadInput

    name, colon, path = source.partition(":")
    if _JOB_PATH.match(dest) and (not _JOB_PATH.match(source) or Path(source).exists()):
        if claim or storage:
            raise BadInput("an upload goes to the volume of an existing job", hint="remove --claim and --storage")
        return _upload(session.client(kubeconfig, context, namespace), source, dest)
    if not colon:
        hint = f"for example: {session.prog()} cp JOB:out/model ./model, or {session.prog()} cp ./data JOB:/data"
        raise BadInput(
            f"either the source or the destination must be JOB:PATH, but the source is {source!r}", hint=hint
        )
    bucket = options.parse_bucket(storage, secret, service_account)
    client = session.client(kubeconfig, context, namespace)
    try:
        with (
            session.interrupt_on_signals(),
            client.open_files(name, claim=claim, storage=bucket, on_status=session.note) as files,
            _show_progress() as on_progress,
        ):
            result = files.download(path or ".", dest, on_progress=on_progress)
    except KeyboardInterrupt:
        session.note("interrupted; repeat the command to continue")
        return CliExitCode.INTERRUPTED
    for warning in result.warnings:
        session.note(f"warning: {warning}")
    session.out().print(_summarize(result), soft_wrap=True)
    return CliExitCode.SUCCEEDED


def _upload(client: ClusterClient, source: str, dest: str) -> int:
    from disttrain.sdk.escape import escape_control_chars
    from disttrain.sdk.job_upload import upload_to_job
    from disttrain_operator.core.wording import format_count

    name, _, path = dest.partition(":")
    try:
        with session.interrupt_on_signals(), _show_progress() as on_progress:
            result = upload_to_job(client, name, source, path, on_status=session.note, on_progress=on_progress)
    except KeyboardInterrupt:
        session.note("interrupted; repeat the command to continue")
        return CliExitCode.INTERRUPTED
    amount = f"{format_count(result.files, 'file')}, {format_size(result.size)}"
    if result.transferred < result.size:
        amount += f", of which {format_size(result.size - result.transferred)} was already there"
    summary = f"copied {source} to {result.path} in the pods of job {name} ({amount}); digests verified"
    session.out().print(escape_control_chars(summary), soft_wrap=True)
    return CliExitCode.SUCCEEDED


def export(
    source: ExportSource,
    dest: ExportDest,
    step: Step = None,
    with_base: WithBase = False,
    allow_pickle: AllowPickle = False,
    local: Local = False,
    claim: options.Claim = None,
    storage: options.Storage = None,
    secret: options.StorageSecrets = None,
    service_account: options.StorageAccount = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Write a job's model to a folder that from_pretrained loads.

    For a Task under any strategy, the folder has the weights or the peft adapter, the configuration, and the files of
    Task.processor. Other models become one model.safetensors. For a Trainer script, it has the newest checkpoint
    without the training state, and for a resumable loop only its model.safetensors. For Lightning and other scripts,
    use cp.
    """
    from disttrain.sdk import errors
    from disttrain.sdk.export import FolderSource, VolumeSource, export_model

    bucket = options.parse_bucket(storage, secret, service_account)
    folder = _find_local_folder(
        source, local=local, names_cluster=bool(claim or bucket or namespace or context or kubeconfig)
    )

    def write(files: Path | JobFiles, *, allow_pickle: bool) -> Exported:
        try:
            with _show_progress() as bar:
                origin = FolderSource(files) if isinstance(files, Path) else VolumeSource(source, files, bar)
                return export_model(origin, dest, step=step, with_base=with_base, allow_pickle=allow_pickle)
        except errors.PickleNotAllowed as error:
            if not _confirm_unpickling(str(error)):
                raise
        return write(files, allow_pickle=True)

    try:
        with session.interrupt_on_signals():
            if folder is not None:
                result = write(folder, allow_pickle=allow_pickle)
            else:
                client = session.client(kubeconfig, context, namespace)
                with client.open_files(source, claim=claim, storage=bucket, on_status=session.note) as files:
                    result = write(files, allow_pickle=allow_pickle)
    except KeyboardInterrupt:
        session.note("interrupted; repeat the command to continue")
        return CliExitCode.INTERRUPTED
    except (errors.NoCluster, errors.NotFound, errors.Unreachable) as error:
        with suppress(errors.BadInput):
            run = _find_local_folder(source, local=True, names_cluster=False)
            error.hint = f"to export the local run {run}, add --local"
        raise
    _print_export(result)
    return CliExitCode.SUCCEEDED


def _confirm_unpickling(risk: str) -> bool:
    if not sys.stdin.isatty():
        return False
    session.note(risk)
    return typer.confirm("Do you trust the job and everyone who can write to its storage?", err=True)


def _find_local_folder(source: str, *, local: bool, names_cluster: bool) -> Path | None:
    """Return the folder that JOB means, or None for a job on the cluster. A folder without checkpoints hides no job."""
    from disttrain.local.directory import DEFAULT_PARENT, find_default_directory, has_job
    from disttrain.sdk.errors import BadInput
    from disttrain_contract.paths import CHECKPOINTS, MANIFEST

    if local and names_cluster:
        raise BadInput("--local cannot be combined with options that select a cluster, a namespace or a claim")
    if ":" in source and not Path(source).exists():
        raise BadInput(f"export takes a job without a path, not {source!r}", hint="choose a checkpoint with --step")
    if Path(source).name != source or source in ("..", CHECKPOINTS):
        return Path(source).expanduser()
    if names_cluster:
        return None
    if (Path(source) / MANIFEST).is_file() or (Path(source) / CHECKPOINTS).is_dir():
        return Path(source)
    # `cp` is often told to write to disttrain-runs/JOB too, but only a local run has a state directory.
    return find_default_directory(source) if local or has_job(DEFAULT_PARENT / source) else None


def _print_export(result: Exported) -> None:
    from disttrain.sdk.escape import escape_control_chars
    from disttrain_contract.export import BASE_FOLDER, MODEL_WEIGHTS
    from disttrain_operator.core.wording import format_count

    for warning in result.warnings:
        session.note(escape_control_chars(f"warning: {warning}"))
    amount = f"{format_count(len(result.files), 'file')}, {format_size(result.size)}"
    if "adapter_config.json" in result.files:
        advice = "load it with peft's PeftModel.from_pretrained"
        if BASE_FOLDER + MODEL_WEIGHTS in result.files:
            advice += f", and its base model from {result.path / BASE_FOLDER}"
    elif "config.json" in result.files:
        advice = "load it with from_pretrained"
    else:
        advice = "it has no configuration; load it with safetensors.torch.load_model(model, ...)"
    for line in (f"exported step {result.step} from {result.source} to {result.path} ({amount})", f"  → {advice}"):
        session.out().print(escape_control_chars(line), soft_wrap=True)


def checkpoints(
    name: options.Name,
    verify: Verify = False,
    output: Format = ListFormat.TABLE,
    claim: options.Claim = None,
    storage: options.Storage = None,
    secret: options.StorageSecrets = None,
    service_account: options.StorageAccount = None,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """List the checkpoints on a job's volume. With --verify, exit with 1 if one is damaged."""
    bucket = options.parse_bucket(storage, secret, service_account)
    client = session.client(kubeconfig, context, namespace)
    with (
        session.interrupt_on_signals(),
        client.open_files(name, claim=claim, storage=bucket, on_status=session.note) as files,
    ):
        found = files.checkpoints(verify=verify)
    _print_rows(found, output, ("STEP", "FORMAT", "SIZE", "AGE", "INTEGRITY", "PATH"), _format_checkpoint)
    damaged = [checkpoint for checkpoint in found if checkpoint.problem is not None]
    for checkpoint in damaged:
        session.note(f"{checkpoint.path} is damaged: {checkpoint.problem}")
    if not found and output is ListFormat.TABLE:
        session.note(f"job {name} has no checkpoints; `{session.prog()} ls {name}` lists what else it has saved")
    return CliExitCode.FAILED if verify and damaged else CliExitCode.SUCCEEDED


def _print_rows(
    items: Sequence[Any], output: ListFormat, columns: Sequence[str], format_row: Callable[[Any], Sequence[str]]
) -> None:
    """Print a table without rich, which would take minutes for a data set of many files."""
    import json
    from dataclasses import asdict

    from disttrain.sdk.escape import escape_control_chars

    if output is ListFormat.JSON:
        print(json.dumps([asdict(item) for item in items], indent=2, default=lambda moment: moment.isoformat()))
        return
    rows = [[item.path] for item in items] if output is ListFormat.NAME else [columns, *map(format_row, items)]
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    if items:
        for row in rows:
            line = "  ".join((*(cell.ljust(width) for cell, width in zip(row[:-1], widths, strict=False)), row[-1]))
            print(escape_control_chars(line).replace("\n", "^J"))


def _format_file(file: FileInfo) -> Sequence[str]:
    from disttrain.cli.render.formatting import NONE, format_age

    size = format_size(file.size) if file.size is not None else NONE
    return size, format_age(file.modified, session.now()), file.path + ("/" if file.kind == "directory" else "")


def _format_checkpoint(checkpoint: CheckpointInfo) -> Sequence[str]:
    from disttrain.cli.render.formatting import NONE, format_age

    step = NONE if checkpoint.step is None else str(checkpoint.step)
    age = format_age(checkpoint.created, session.now())
    return step, checkpoint.format or NONE, format_size(checkpoint.size), age, checkpoint.integrity, checkpoint.path


def _summarize(result: Downloaded) -> str:
    from disttrain.sdk.escape import escape_control_chars
    from disttrain_operator.core.wording import format_count

    amount = f"{format_count(result.files, 'file')}, {format_size(result.size)}"
    if result.transferred < result.size:
        amount += f", of which {format_size(result.size - result.transferred)} was already here"
    manifest = f", {result.in_manifest} against the checkpoint's manifest" if result.in_manifest else ""
    return escape_control_chars(f"copied {result.source} to {result.path} ({amount}); digests verified{manifest}")


@contextmanager
def _show_progress() -> Iterator[Callable[[int, int], None]]:
    """Show a progress bar on a terminal, from the first byte on."""
    from rich import progress

    console = session.err()
    columns = (
        progress.DownloadColumn(binary_units=True),
        progress.TransferSpeedColumn(),
        progress.TimeRemainingColumn(),
    )
    bar = progress.Progress(progress.BarColumn(), *columns, console=console, transient=True)
    task = bar.add_task("", total=None)

    def update(done: int, total: int) -> None:
        if console.is_terminal:
            bar.start()
            bar.update(task, completed=done, total=total)

    try:
        yield update
    finally:
        if bar.live.is_started:
            bar.stop()
