"""Shared resources of the commands: the client, the two consoles, the program name and the clock."""

from __future__ import annotations

import signal
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

    from disttrain.sdk import Job
    from disttrain.sdk.cluster import ClusterClient

OPERATOR_DOWN_SECONDS = 120
"""The age of the operator's heartbeat at which it counts as down. It allows for an election and for clock skew."""
PIPE_WIDTH = 1000
"""The console width for a pipe, large enough that nothing is wrapped or truncated."""


def prog() -> str:
    """Return `disttrain`, or `kubectl disttrain` when running as a kubectl plugin."""
    return "kubectl disttrain" if Path(sys.argv[0]).name.startswith("kubectl-") else "disttrain"


def in_namespace(job: Job) -> str:
    """Return the `-n` option for a suggested command, so that it works in any context."""
    return f" -n {job.namespace}" if job.namespace else ""


def client(kubeconfig: str | None, context: str | None, namespace: str | None) -> ClusterClient:
    """Connect to the cluster as kubectl would."""
    from disttrain.sdk.cluster import ClusterClient

    return ClusterClient(kubeconfig=kubeconfig, context=context, namespace=namespace)


def out() -> Console:
    """Return the console for results (standard output)."""
    from rich.console import Console

    terminal = sys.stdout.isatty()  # With FORCE_COLOR, a pipe gets colors but is still not interactive.
    return Console(
        highlight=False, markup=False, emoji=False, width=None if terminal else PIPE_WIDTH,
        force_interactive=None if terminal else False,
    )  # fmt: skip


def err() -> Console:
    """Return the console for notes and errors (standard error)."""
    from rich.console import Console

    width = None if sys.stderr.isatty() else PIPE_WIDTH
    return Console(stderr=True, highlight=False, markup=False, emoji=False, width=width)


def note(text: str) -> None:
    """Print a message that may quote untrusted text to standard error."""
    from disttrain.sdk.escape import escape_control_chars

    err().print(escape_control_chars(text), soft_wrap=True)


def warn_if_stale(cluster: ClusterClient, *jobs: Job) -> None:
    """Warn if the operator is down, because it then cannot say in the status that the status is out of date."""
    heartbeat = None if all(job.finished for job in jobs) else cluster.read_operator_heartbeat()
    if heartbeat is not None and (seconds := (now() - heartbeat).total_seconds()) > OPERATOR_DOWN_SECONDS:
        note(
            f"warning: the status may be out of date, because the operator has not been active for {seconds // 60:.0f} "
            f"minutes. Run {prog()} doctor"
        )


@contextmanager
def interrupt_on_signals() -> Iterator[None]:
    """Treat SIGTERM and SIGHUP like Ctrl-C, so that a command deletes its short-lived pod. Ignored signals stay so."""
    is_main = threading.current_thread() is threading.main_thread()
    known = [getattr(signal, name) for name in ("SIGTERM", "SIGHUP") if is_main and hasattr(signal, name)]
    numbers = [number for number in known if signal.getsignal(number) == signal.SIG_DFL]
    for number in numbers:
        signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)


def show(console: Console, table: Table) -> None:
    """Print a table at its full width, letting a narrow terminal wrap lines rather than truncating cells."""
    width = console.width
    console.width = PIPE_WIDTH
    with console.capture() as capture:
        console.print(table)
    console.width = width
    # rich pads the last column to its longest cell, which a narrow terminal would wrap into empty lines.
    console.file.write("".join(f"{line.rstrip()}\n" for line in capture.get().splitlines()))
    console.file.flush()


def print_object(manifest: Mapping[str, Any], output: str) -> None:
    """Print a Kubernetes object on standard output, as "json" or "yaml", or only its "name"."""
    if output == "name":
        print(manifest["metadata"]["name"], flush=True)
    elif output == "json":
        import json

        print(json.dumps(manifest, indent=2), flush=True)
    else:
        from disttrain.sdk.documents import dump

        print(dump(dict(manifest)), end="", flush=True)


def now() -> datetime:
    """Return the current time. This is the only place where the CLI reads the wall clock."""
    return datetime.now(UTC)  # noqa: TID251
