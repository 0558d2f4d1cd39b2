"""The `tune` command, which runs a hyperparameter search and prints a table of its trials."""

from __future__ import annotations

import shlex
from contextlib import ExitStack, closing
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from disttrain.cli import options, run, session
from disttrain.cli.exits import CliExitCode

if TYPE_CHECKING:
    from rich.table import Table

    from disttrain.local.trials import LocalTrialClient
    from disttrain.sdk.tune import Search, Trials

Filename = Annotated[
    str, typer.Option("--filename", "-f", metavar="FILE", help="Search file in YAML.", show_default=False)
]
Study = Annotated[
    Path | None,
    typer.Option(
        "--study", metavar="PATH", help="File that stores the trials. Defaults to NAME.study.", show_default=False
    ),
]


def tune(
    filename: Filename,
    study: Study = None,
    local: run.Local = False,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Search for hyperparameters, with one job per trial.

    Run the command again to continue an interrupted search. The exit code is 0 if at least one trial produced a value,
    1 if none did, and 130 if interrupted (the jobs keep running, but with --local they save and stop).
    """
    from disttrain.sdk import BadInput, Client

    try:
        from disttrain.sdk.tune import Trials, Tuner, read
    except ModuleNotFoundError as error:
        raise BadInput(f"{error.name} is not installed", hint="pip install optuna") from None

    search = read(filename, local=local)
    job_namespace = (search.job.get("metadata") or {}).get("namespace")
    cluster = None if local else Client(kubeconfig=kubeconfig, context=context, namespace=namespace or job_namespace)
    with closing(Trials(study or Path(f"{search.name}.study"), search)) as trials, ExitStack() as stack:
        client = cluster or stack.enter_context(closing(_open_local_client(search, trials, job_namespace)))
        try:
            for message in Tuner(client, search, trials).run():
                session.err().print(message, soft_wrap=True)
        except KeyboardInterrupt:
            flags = {"--study": study, "-n": namespace, "--context": context, "--kubeconfig": kubeconfig}
            words = [word for name, value in flags.items() if value for word in (name, str(value))]
            command = f"{session.prog()} tune {shlex.join(['-f', filename, *words])}"
            outcome, option = ("save and stop", " --local") if local else ("keep running", "")
            session.err().print(f"the jobs {outcome}; to continue the search: {command}{option}")
            return CliExitCode.INTERRUPTED
        session.show(session.out(), build_table(search, trials))
        return CliExitCode.SUCCEEDED if trials.best() is not None else CliExitCode.FAILED


def _open_local_client(search: Search, trials: Trials, namespace: str | None) -> LocalTrialClient:
    from disttrain.cli.local_run import require_linux
    from disttrain.local.directory import DEFAULT_PARENT
    from disttrain.local.trials import LocalTrialClient

    require_linux()
    directory = DEFAULT_PARENT.resolve() / f"{search.name}-{trials.id[:8]}"
    session.err().print(f"the logs and the models of the trials are in {directory}", soft_wrap=True)
    return LocalTrialClient(directory, namespace or "default")


def build_table(search: Search, trials: Trials) -> Table:
    """Build a table with the best trial first, followed by the others by number."""
    from rich.table import Table

    best = trials.best()
    grid = Table(box=None, padding=(0, 3, 0, 0), pad_edge=False, header_style="dim")
    for name in ("TRIAL", "STATE", search.metric.upper(), *search.parameters, "JOB"):
        grid.add_column(name, no_wrap=True)
    for trial in sorted(trials.all(), key=lambda t: (best is None or t.number != best.number, t.number)):
        state = "best" if best is not None and trial.number == best.number else trial.state
        value = f"{trial.value:.6g}" if trial.value is not None else "-"
        cells = [search.describe_value(name, trial.parameters.get(name, "-")) for name in search.parameters]
        grid.add_row(str(trial.number), state, value, *cells, search.job_name(trial.number))
    return grid
