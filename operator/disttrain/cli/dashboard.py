"""The `dashboard` command, which serves a web page with the cluster's jobs and the local runs."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from disttrain.cli import options, session
from disttrain.cli.exits import CliExitCode

if TYPE_CHECKING:
    from disttrain.dashboard.server import Dashboard, DashboardServer, Source
    from disttrain.sdk.cluster import ClusterClient

DEFAULT_PORT = 8723
"""With the same port, the address of a run stays valid after a restart."""

Target = Annotated[
    str | None,
    typer.Argument(
        metavar="[JOB]",
        help="Open the page of this job, or of the local run with this name or directory.",
        show_default=False,
    ),
]
Port = Annotated[
    int | None,
    typer.Option(
        "--port",
        metavar="PORT",
        min=0,
        max=65535,
        help=f"Port on 127.0.0.1. Defaults to {DEFAULT_PORT}, or to a free one if that is in use.",
        show_default=False,
    ),
]
Browser = Annotated[bool, typer.Option("--browser/--no-browser", help="Open the page in a browser.")]
Local = Annotated[bool, typer.Option("--local", help="Show only local runs, and do not connect to a cluster.")]
OutputDirs = Annotated[
    list[Path] | None,
    typer.Option(
        "--output-dir",
        metavar="DIR",
        help="Also show the local run in this directory, or those in its subdirectories. The runs in ./disttrain-runs "
        "are always shown. Can be repeated.",
        show_default=False,
    ),
]


def dashboard(
    target: Target = None,
    port: Port = None,
    browser: Browser = True,
    local: Local = False,
    output_dirs: OutputDirs = None,
    namespace: options.Namespace = None,
    all_namespaces: options.AllNamespaces = False,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Show jobs and local runs in a browser, with their curves, failures, workers and logs.

    The page is served on 127.0.0.1 until Ctrl-C, and only the printed link opens it. It cannot change a job.
    """
    from disttrain.dashboard import browser as launcher
    from disttrain.dashboard.cluster import ClusterSource
    from disttrain.dashboard.local import LocalSource, get_run_id
    from disttrain.dashboard.server import Dashboard
    from disttrain.local.directory import DEFAULT_PARENT
    from disttrain.sdk.errors import BadInput

    names_cluster = bool(kubeconfig or context or namespace or all_namespaces)
    run = _find_run(target, by_job_name=not names_cluster) if target else None
    if target and run is None and (local or os.sep in target):
        raise BadInput(f"{target} is not the output directory of a local run", hint="omit it to see all runs")
    needs_cluster = names_cluster or bool(target and run is None)
    if local and needs_cluster:
        raise BadInput("--local cannot be combined with options that select a cluster or a namespace")
    client = None if local else _connect(kubeconfig, context, namespace, is_required=needs_cluster)
    page = f"local/{get_run_id(run)}" if run is not None else ""
    if target and run is None and client is not None:
        page = f"cluster/{client.namespace}/{client.get_job(target).name}"

    with session.interrupt_on_signals(), ExitStack() as stack, suppress(KeyboardInterrupt):
        sources: dict[str, Source] = {
            "local": LocalSource([DEFAULT_PARENT, *(output_dirs or ()), *([run] if run is not None else ())])
        }
        about = {"cluster": None} if client is None else {"cluster": _describe_scope(client, all_namespaces)}
        if client is not None:
            sources["cluster"] = stack.enter_context(closing(ClusterSource(client, all_namespaces=all_namespaces)))
        server = stack.enter_context(_listen(Dashboard(sources, about, session.now), port))
        url = f"{server.origin}/#/{page}?token={server.dashboard.token}"
        print(url, flush=True)
        session.err().print("the dashboard runs until Ctrl-C; keep its link private", style="dim")
        if browser and launcher.has_display(os.environ):
            stack.enter_context(launcher.open_in_browser(url))
        server.serve_forever()
    return CliExitCode.SUCCEEDED


def _find_run(target: str, *, by_job_name: bool) -> Path | None:
    """Return the directory that `target` names, or the latest local run of that name."""
    from disttrain.local.directory import DEFAULT_PARENT, find_default_directory, has_job
    from disttrain.sdk.errors import BadInput

    if found := next((path for path in (Path(target), DEFAULT_PARENT / target) if has_job(path)), None):
        return found
    if by_job_name:
        with suppress(BadInput):
            found = find_default_directory(target)
            session.note(f"this is the local run in {found}; for a job of that name on the cluster, add -n NAMESPACE")
    return found


def _connect(
    kubeconfig: str | None, context: str | None, namespace: str | None, *, is_required: bool
) -> ClusterClient | None:
    from disttrain.sdk.errors import NoCluster

    try:
        return session.client(kubeconfig, context, namespace)
    except NoCluster as error:
        if is_required:
            raise
        session.err().print(f"showing only local runs, because there is {error}", style="dim", soft_wrap=True)
        return None


def _describe_scope(client: ClusterClient, all_namespaces: bool) -> str:
    return "all namespaces" if all_namespaces else f"namespace {client.namespace}"


def _listen(dashboard: Dashboard, port: int | None) -> DashboardServer:
    from disttrain.dashboard.server import DashboardServer
    from disttrain.sdk.errors import BadInput

    if port is None:
        with suppress(OSError):
            return DashboardServer(dashboard, DEFAULT_PORT)
    try:
        return DashboardServer(dashboard, port or 0)
    except OSError as error:
        raise BadInput(f"cannot listen on port {port}: {error.strerror}", hint="choose another --port") from error
