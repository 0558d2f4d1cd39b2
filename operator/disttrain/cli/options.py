"""Options that several commands share. They have the same names as in kubectl."""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

if TYPE_CHECKING:
    from disttrain.sdk.bucket import Bucket

Namespace = Annotated[
    str | None,
    typer.Option(
        "--namespace",
        "-n",
        metavar="NAMESPACE",
        help="Namespace of the job. Defaults to that of the context.",
        show_default=False,
    ),
]
Context = Annotated[
    str | None, typer.Option("--context", metavar="NAME", help="The kubeconfig context to use.", show_default=False)
]
Kubeconfig = Annotated[
    str | None,
    typer.Option(
        "--kubeconfig",
        metavar="PATH",
        help="Path of the kubeconfig. Defaults to KUBECONFIG or ~/.kube/config.",
        show_default=False,
    ),
]
AllNamespaces = Annotated[bool, typer.Option("--all-namespaces", "-A", help="List jobs in all namespaces.")]
Name = Annotated[str, typer.Argument(metavar="JOB", help="Name of the job.", show_default=False)]
File = Annotated[
    str,
    typer.Option(
        "--filename",
        "-f",
        metavar="FILE",
        help="Job file in YAML or JSON, or - for standard input.",
        show_default=False,
    ),
]
Claim = Annotated[
    str | None,
    typer.Option(
        "--claim",
        metavar="CLAIM",
        help="The claim that has the job's files. Only a deleted job on a shared claim may need it.",
        show_default=False,
    ),
]
Storage = Annotated[
    str | None,
    typer.Option("--storage", metavar="URL", help="The bucket of a deleted job, as given to run.", show_default=False),
]
StorageSecrets = Annotated[
    list[str] | None,
    typer.Option(
        "--secret", metavar="NAME", help="A Secret with the variables for --storage. Repeatable.", show_default=False
    ),
]
StorageAccount = Annotated[
    str | None,
    typer.Option(
        "--service-account", metavar="NAME", help="A ServiceAccount with access to --storage.", show_default=False
    ),
]
Wait = Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the operation is complete.")]
Timeout = Annotated[
    float | None,
    typer.Option(
        "--timeout",
        metavar="SECONDS",
        help="Stop waiting after this time and exit with 124. The job keeps running.",
        show_default=False,
    ),
]


class Output(StrEnum):
    """The output formats of `list` and `get`."""

    TABLE = "table"
    WIDE = "wide"
    JSON = "json"
    YAML = "yaml"
    NAME = "name"


Format = Annotated[Output, typer.Option("--output", "-o", metavar="table|wide|json|yaml|name", help="Output format.")]


def parse_bucket(url: str | None, secrets: list[str] | None, service_account: str | None) -> Bucket | None:
    """Return the bucket that the options name, if any. Raises BadInput."""
    from disttrain.sdk.bucket import Bucket
    from disttrain.sdk.errors import BadInput
    from disttrain.sdk.run.options import parse_secret

    if url is None and (secrets or service_account):
        raise BadInput("--secret and --service-account are for the bucket of a deleted job", hint="add --storage URL")
    return None if url is None else Bucket(url, tuple(parse_secret(text)[0] for text in secrets or ()), service_account)
