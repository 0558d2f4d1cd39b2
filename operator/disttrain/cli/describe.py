"""The `describe` command, which prints a job's details section by section and suggests next steps."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from os.path import commonprefix
from pathlib import Path
from typing import TYPE_CHECKING, Any

from disttrain.cli import local_target, options, session
from disttrain.cli.exits import CliExitCode
from disttrain_contract.failures import FailureClass
from disttrain_operator.core.wording import format_count

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table

    from disttrain.cli.render.rerun import Invocation
    from disttrain.sdk.job import Event, Job, Worker
    from disttrain_api.status import RecoveryEvent
    from disttrain_contract.usage import WorkerUsage

EVENTS_SHOWN = 15
MAX_PROGRAM = 160
"""Longer command lines, such as a script passed to `python -c`, are truncated."""
LONG_MESSAGE = 160
"""A message of at least this length is printed only once, even if several conditions and events contain it."""
_FRAMES = re.compile(r"(?:Traceback \(most recent call last\):)?(?:\n  .*)+")
"""The frames of a traceback or a stack, which are the indented lines of a message."""


def describe(
    name: local_target.Name,
    local: local_target.Local = False,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Show the details of a job and suggest next steps.

    The output includes progress, the checkpoint, why the job waits, the last failure with its traceback, conditions,
    workers with their CPU, memory and GPU use, and events.
    """
    from disttrain.sdk.errors import NotFound

    if (output_dir := local_target.find_local_run(name, local, kubeconfig, context, namespace)) is not None:
        return _describe_local_run(output_dir)
    client = session.client(kubeconfig, context, namespace)
    try:
        job = client.get_job(name)
    except NotFound as error:
        command = f"{session.prog()} ls {name} -n {client.namespace}"
        error.hint = error.hint or f"if it was deleted, its files remain on its volume or in its bucket: {command}"
        raise
    console = session.out()
    now = session.now()
    _print_heading(console, job, now)
    _print_rows(console, _build_overview(job, now, _if_allowed(lambda: client.claim(job))))
    printed: list[str] = []
    _print_wait(console, job, now, printed)
    _print_last_failure(console, job, now, printed)
    print_escalation(console, job, now)
    _print_warnings(console, job, now, printed)
    _print_conditions(console, job, now, printed)
    workers = _if_allowed(lambda: client.workers(job)) or ()
    _print_workers(console, job, workers, now)
    _print_step_times(console, job)
    _print_usage(console, workers, client.measure_usage(job, workers))
    events = _if_allowed(lambda: client.list_events(job))
    _print_events(console, events, now, printed)
    _print_next_steps(console, job)
    session.warn_if_stale(client, job)
    return CliExitCode.SUCCEEDED


def _describe_local_run(output_dir: Path) -> int:
    from rich.text import Text

    from disttrain.cli.render import advice, formatting
    from disttrain.cli.render.palette import state_style
    from disttrain.local import directory
    from disttrain.local.inspection import LocalAccess, measure_usage
    from disttrain.sdk.job import Event

    is_running = directory.is_in_use(output_dir)  # First, because a run writes its final status before it unlocks.
    job = local_target.read_local_job(output_dir)
    console = session.out()
    now = session.now()
    state = job.state
    if not (is_running or job.finished):  # The status of a run that was killed still says that it is running.
        state = "Stopped"
    console.print(Text.assemble((job.name, "bold"), "  ", (state, f"bold {state_style(state)}")))
    age = formatting.format_age(job.created, now)
    console.print(Text(f"local run in {output_dir}, started {age} ago", style="dim"), soft_wrap=True)
    _print_rows(console, _build_overview(job, now, None) | {"image": "", "runtime": "", "volume": ""})
    printed: list[str] = []
    _print_last_failure(console, job, now, printed)
    print_escalation(console, job, now)
    _print_warnings(console, job, now, printed)
    _print_conditions(console, job, now, printed)
    _print_step_times(console, job)
    workers = LocalAccess(output_dir).list_workers()
    _print_usage(console, workers, measure_usage(workers))
    _print_events(console, [Event(event) for event in directory.read_events(output_dir)], now, printed)
    if not is_running and (suggestions := advice.for_local_run(job, output_dir)):
        _print_title(console, "Next")
        console.print(Text("\n".join(f"  {suggestion}" for suggestion in suggestions)), soft_wrap=True)
    return CliExitCode.SUCCEEDED


def print_local_summary(
    console: Console,
    job: Job,
    output_dir: Path,
    has_shown: Callable[[str], bool] = lambda _: False,
    invocation: Invocation | None = None,
) -> None:
    """Print the result of `disttrain run --local`. See `print_ending` for `has_shown`."""
    from rich.text import Text

    from disttrain.cli.render import advice, formatting, rerun
    from disttrain.cli.render.palette import TONES, state_style

    now = session.now()
    outcome = job.condition("Failed" if job.failed else "Succeeded")
    detail = f": {outcome.message}" if job.finished and outcome is not None else ""
    state = "Stopped" if job.suspended and not job.finished else job.state
    console.print()
    style = TONES["bad"] if job.status.problems else state_style(job.state)
    console.print(Text.assemble((formatting.format_outcome(job, state), f"bold {style}"), detail), soft_wrap=True)
    rows = _build_overview(job, now, None)
    has_checkpoint = job.status.checkpoint is not None
    _print_rows(
        console,
        rows | {"image": "", "runtime": "", "volume": "", "checkpoint": rows["checkpoint"] if has_checkpoint else ""},
    )
    if not job.failed:
        _print_last_failure(console, job, now, [], has_shown)
    print_escalation(console, job, now)
    if not job.failed:
        _print_step_times(console, job)
    console.print()
    if (slow := job.warning("Input")) is not None:
        console.print(Text(f"→ {slow.message}"), soft_wrap=True)
    for suggestion in advice.for_local_run(job, output_dir):
        console.print(Text(f"→ {suggestion}"), soft_wrap=True)
    print_ending(console, job, has_shown, rerun.for_local_run(job, output_dir, invocation))


def print_ending(console: Console, job: Job, has_shown: Callable[[str], bool], steps: Sequence[str]) -> None:
    """Print the traceback with which a job has failed or is held, and the `steps` with which it continues.

    Of a traceback that the command `has_shown` among the workers' output, only the user's own frames are repeated.
    """
    from rich.text import Text

    from disttrain_operator.core.reporting.tracebacks import select_user_frames

    outcome = job.condition("Failed") if job.failed else job.status.hold
    last = job.status.recovery.last if job.status.recovery is not None else None
    # A job whose result is wrong has recovered from its last failure, and no rank is at fault for a changed run.
    is_cause = last is not None and last.recover_seconds is None and last.failure_class != FailureClass.RUN_CHANGED
    if outcome and last and last.traceback and is_cause and last.traceback.strip() not in (outcome.message or ""):
        text = select_user_frames(last.traceback) if has_shown(last.traceback) else last.traceback
        rank = f"rank {last.rank} in " if last.rank is not None else ""
        _print_title(console, f"{last.failure_class}: {rank}{last.pod or 'origin unknown'}")
        console.print(Text("\n".join(f"  │ {line}" for line in text.rstrip().splitlines())), soft_wrap=True)
    for step in steps:
        console.print(Text(f"→ {step}"), soft_wrap=True)


def _if_allowed(fetch: Any) -> Any:
    """Return the result of `fetch`, or None if the caller lacks the permission, so that its section is omitted."""
    from disttrain.sdk.errors import NotAllowed

    try:
        return fetch()
    except NotAllowed:
        return None


def _abbreviate_repeat(message: str, printed: list[str]) -> str:
    """Replace the part of `message` that repeats an earlier long message or traceback, and update `printed`.

    A repeat is recognized by its beginning, because conditions add a prefix to a cause and events truncate it.
    """
    for earlier in printed:
        if (start := message.find(earlier[:LONG_MESSAGE])) >= 0:
            end = start + len(commonprefix([message[start:], earlier]))
            return _abbreviate_frames(f"{message[:start]}(see above){message[end:]}", printed)
    shortened = _abbreviate_frames(message, printed)
    if len(message) >= LONG_MESSAGE or _FRAMES.search(shortened):
        printed.append(message)
    return shortened


def _abbreviate_frames(message: str, printed: list[str]) -> str:
    """Replace the frames that are part of a text in `printed`. An event may have only the first or the last ones."""

    def abbreviate(match: re.Match[str]) -> str:
        frames = match[0].strip().removesuffix("…")
        if not any(frames in earlier for earlier in printed):
            return match[0]
        return "\n(see above)" if match[0].startswith("\n") else "(see above)"

    return _FRAMES.sub(abbreviate, message)


def _print_title(console: Console, text: str) -> None:
    from rich.text import Text

    console.print()
    console.print(Text(text, style="bold"))


def _make_table(*columns: str) -> Table:
    from rich.table import Table

    table = Table(box=None, padding=(0, 3, 0, 0), pad_edge=False, header_style="dim", show_header=bool(columns))
    for column in columns:
        table.add_column(column, overflow="fold")
    return table


def _print_table(console: Console, table: Table) -> None:
    """Print a table without the spaces that pad its last column."""
    from rich.text import Text

    for segments in console.render_lines(table, pad=False):
        line = Text.assemble(*((segment.text, segment.style or "") for segment in segments))
        line.rstrip()
        console.print(line, soft_wrap=True)


def _print_heading(console: Console, job: Job, now: datetime) -> None:
    from rich.text import Text

    from disttrain.cli.render import formatting
    from disttrain.cli.render.palette import state_style

    console.print(Text.assemble((job.name, "bold"), "  ", (job.state, f"bold {state_style(job.state)}")))
    since = f"submitted {formatting.format_age(job.created, now)} ago"
    console.print(Text(f"namespace {job.namespace}, {since}", style="dim"))


def _build_overview(job: Job, now: datetime, claim: Mapping[str, Any] | None) -> dict[str, str]:
    from disttrain.cli.render import formatting
    from disttrain.sdk.escape import escape_control_chars

    counts = job.status.workers
    is_over = job.succeeded or job.failed
    active = f" connected, {counts.active or 0} training" if counts is not None and not is_over else ""
    standbys = format_count(job.standby, "standby")
    standby = f"; {counts.standby or 0} of {standbys} ready" if counts is not None and job.standby else ""
    return {
        "problems": job.status.problems or "",
        "image": escape_control_chars(job.image),
        "runtime": _format_runtime(job),
        "source": escape_control_chars(_format_source(job)),
        "runs": _format_program(job.spec),
        "integration": formatting.format_instrumentation(job),
        "workers": f"{formatting.format_workers(job)}{active}; "
        f"{format_count(job.processes, 'process', 'processes')} each{standby}",
        "sizes": formatting.format_sizes(job),
        "progress": f"step {formatting.format_steps(job)}  {formatting.format_progress(job)}"
        if job.status.progress is not None
        else formatting.NONE,
        "strategy": formatting.format_strategy(job),
        "snapshot": formatting.format_snapshot(job),
        "checkpoint": _format_checkpoint(job, now),
        "volume": _format_volume(job, claim),
        "storage": f"{job.storage_url}; pods do not share their directory" if job.storage_url else "",
        "recoverable": formatting.format_recoverable(job),
        "restartable": _format_restart_safety(job),
        "recoveries": formatting.format_recoveries(job) + _format_budget(job),
        "exact": formatting.format_exactness(job),
        "goodput": formatting.format_goodput(job, now),
    }


def _format_restart_safety(job: Job) -> str:
    if job.status.recovery is None or (safety := job.status.recovery.restart_safety) is None:
        return ""
    if safety.safe:
        return "yes"
    return f"only after a crash; without a rule, a hang or NaN is only reported, because {safety.message}"


def _format_runtime(job: Job) -> str:
    if (copy := job.status.runtime) is not None:
        return f"{copy.kind} {copy.name}, generation {copy.generation}"
    ref = job.spec.get("runtimeRef")
    return f"{ref.get('kind')} {ref.get('name')}" if ref else ""


def _format_source(job: Job) -> str:
    source = job.spec.get("source") or {}
    resolved = job.status.source
    if git := source.get("git"):
        commit = f", commit {resolved.commit}" if resolved is not None and resolved.commit else ""
        return f"{git['repository']} at {git.get('revision', 'the default branch')}{commit}"
    if config_map := source.get("configMap"):
        return f"ConfigMap {config_map['name']}" + (f", {resolved.digest[:19]}" if resolved is not None else "")
    return f"uploaded archive sha256:{source['archive']['sha256'][:12]}" if "archive" in source else ""


def _print_rows(console: Console, rows: Mapping[str, str]) -> None:
    grid = _make_table()
    grid.add_column(style="dim", no_wrap=True)
    grid.add_column(overflow="fold")
    for name, text in rows.items():
        if text:
            grid.add_row(name, text)
    _print_table(console, grid)


def _format_program(spec: Mapping[str, Any]) -> str:
    """Return the entry point or command with its arguments, on one line."""
    import shlex

    from disttrain.sdk.escape import escape_control_chars
    from disttrain_contract.credentials import redact_arguments

    program = [spec["entrypoint"]] if spec.get("entrypoint") else list(spec.get("command") or ())
    words = redact_arguments([str(word) for word in (*program, *(spec.get("args") or ()))])  # This may be a CI log.
    line = " ".join(shlex.join(words).split())
    line = escape_control_chars(line)
    return line if len(line) <= MAX_PROGRAM else line[: MAX_PROGRAM - 1] + "…"


def _format_checkpoint(job: Job, now: datetime) -> str:
    from disttrain.cli.render import formatting
    from disttrain_operator.manifests.meta import parse_time

    status = job.status.checkpoint
    last = status.last_committed if status is not None else None
    if status is not None and status.stored_snapshot_step:
        committed_step = f"; the last committed checkpoint has step {last.step}" if last is not None else ""
        return f"step {status.stored_snapshot_step}, a snapshot that the pods have stored{committed_step}"
    if last is None and status is not None and status.inherited_path:
        return f"step {status.inherited_step}, from an earlier job, {status.inherited_path}"
    if last is None and job.spec.get("checkpoint") and job.status.progress and not job.has_managed_checkpoints:
        return "only those that the program saves itself, which are not tracked"
    if last is None:
        return formatting.NONE if job.spec.get("checkpoint") else "none, so a failure can restart training from step 0"
    committed = parse_time(last.time)
    when = f", {formatting.format_age(committed, now)} ago" if committed is not None else ""
    place = last.path or ""
    if job.storage_url:
        place = "in the bucket," if status is not None and status.uploaded else "not known to be in the bucket,"
    return f"step {last.step}{when}, {place} {last.digest[:19]}"


def _format_volume(job: Job, claim: Mapping[str, Any] | None) -> str:

    name = job.claim_name
    if not name:
        return ""
    if claim is None:
        return f"claim {name} (not found or not readable)"
    status = claim.get("status") or {}
    size = (status.get("capacity") or {}).get("storage", "")
    retention = "" if (job.spec["checkpoint"]["volume"]).get("claimName") else "; kept when the job is deleted"
    return f"claim {name}, {size} {status.get('phase', '')}{retention}".replace("  ", " ")


def _format_budget(job: Job) -> str:
    allowed = ((job.spec.get("recovery") or {}).get("budget") or {}).get("failures", 5)
    recovery = job.status.recovery
    counted = len(recovery.charged or ()) if recovery is not None else 0
    has_uncounted = recovery is not None and (recovery.count or 0) > counted
    note = " (progress refills it, and lost pods do not count)" if has_uncounted else ""
    return f"; failure budget: {counted} of {allowed} used{note}"


def _print_wait(console: Console, job: Job, now: datetime, printed: list[str]) -> None:
    """Print why a job is not training, in the words of the scheduler or the API server, and when it acts next."""
    from rich.text import Text

    from disttrain.cli.render import formatting
    from disttrain_operator.manifests.meta import parse_time

    cause = job.wait_condition
    if cause is None or cause.reason == "WaitingForWorkers":
        return
    _print_title(console, f"Waiting: {cause.reason}")
    console.print(Text(_abbreviate_repeat(cause.message, printed)), soft_wrap=True)
    release_at = job.status.gang.release_at if job.status.gang is not None else None
    for stamp, text in (
        (release_at, "unless it gets the missing pods, it releases the others in {} and tries again later"),
        (job.status.restart_after, "it tries again in {}"),
    ):
        if (at := parse_time(stamp)) is not None and now < at:
            console.print(Text(text.format(formatting.format_age(now, at))), soft_wrap=True)


def _print_last_failure(
    console: Console, job: Job, now: datetime, printed: list[str], has_shown: Callable[[str], bool] = lambda _: False
) -> None:
    from rich.text import Text

    from disttrain.cli.render import formatting
    from disttrain_operator.manifests.meta import parse_time

    if (last := formatting.find_last_failure(job)) is None:
        return
    _print_title(console, "Last failure")
    rank = f"rank {last.rank} in " if last.rank is not None else ""
    node = f" on {last.node}" if last.node else ""
    ended = f", exit code {last.exit_code}" if last.exit_code is not None else ""
    when = f", {formatting.format_age(parse_time(last.failed_at), now)} ago" if last.failed_at else ""
    console.print(
        Text(f"{last.failure_class}: {rank}{last.pod or 'origin unknown'}{node}{ended}{when}"),
        soft_wrap=True,
    )
    if last.fallback:
        fallback = f"methods that were given up: {last.fallback}"
        console.print(Text(fallback, style="yellow"), soft_wrap=True)
    text, style = _describe_recovery(last)
    if text:
        console.print(Text(text, style="yellow" if job.is_recovery_exact is False else style), soft_wrap=True)
    if node_failures := _format_node_failures(job):
        console.print(Text(f"counted against {node_failures}"), soft_wrap=True)
    traceback = (last.traceback or "").rstrip()
    cause = last.cause or ""
    # The cause of an init container's failure ends with its output.
    if has_shown(traceback) or traceback in cause:
        traceback = ""
    lines = traceback.splitlines()
    # The traceback of a hang contains only frames. A cause has the lines of a long error joined, and perhaps cut.
    if " ".join(cause.removesuffix(" ...").split()) not in " ".join(traceback.split()):
        lines += cause.splitlines()
    if lines := _abbreviate_frames("\n".join(lines), printed).splitlines():
        console.print(Text("\n".join(f"  │ {line}" for line in lines), style="dim"), soft_wrap=True)
    if len(cause) >= LONG_MESSAGE or _FRAMES.search(cause):
        printed.append(cause)
    if traceback:
        printed.append(traceback)


def print_escalation(console: Console, job: Job, now: datetime) -> None:
    """Print the response to each failure and where its fault was, and the findings with which the job continues."""
    from rich.text import Text

    from disttrain.cli.render import formatting
    from disttrain_operator.manifests.meta import parse_time

    if (recovery := job.status.recovery) is None:
        return
    failures = [*(recovery.history or ()), *([recovery.last] if recovery.last is not None else ())]
    if any(failure.response or failure.verdict for failure in failures):
        _print_title(console, "Responses to failures")
        grid = _make_table("AGE", "CLASS", "STEP", "RANK", "NODE", "RESPONSE", "VERDICT")
        for failure in failures:
            age = formatting.format_age(parse_time(failure.failed_at), now)
            response = f"{failure.response} (not done: {failure.obstacle})" if failure.obstacle else failure.response
            cells = age, failure.failure_class, failure.step, failure.rank, failure.node, response, failure.verdict
            grid.add_row(*(Text(formatting.NONE if cell is None else str(cell)) for cell in cells))
        _print_table(console, grid)
    if recovery.tolerances:
        _print_title(console, "Tolerated findings")
        for tolerance in recovery.tolerances:
            location = f" (at {tolerance.location})" if tolerance.location else ""
            console.print(Text(f"{tolerance.failure_class}{location}: {tolerance.message}"), soft_wrap=True)


def _describe_recovery(last: RecoveryEvent) -> tuple[str, str]:
    """Return a description of the recovery from a failure, and its style. The text is empty if nothing is."""
    from disttrain.cli.render import formatting

    lost = formatting.format_lost_steps(last)
    took = f"{last.recover_seconds:.1f} s" if last.recover_seconds is not None else ""
    if formatting.has_started_over(last):
        return f"started over from step 0{lost}" + (f"; first step after {took}" if took else ""), "yellow"
    if not took:
        return "", ""
    if last.source is None:
        return f"restarted, first step after {took}; the step at which it resumed is unknown", ""
    source = f"step {last.restored_step} ({last.source})" if last.restored_step else "step 0"
    return f"recovered in {took} from {source}{lost}", "green"


def _format_node_failures(job: Job) -> str:
    """Describe the failures that count against nodes, such as `node-1 (2 failures: Hang, Signal)`."""
    from disttrain_operator.core.model import Evidence

    by_node: dict[str, list[str]] = {}
    recovery = job.status.recovery
    failures = (recovery.node_failures if recovery is not None else None) or ()
    for failure in failures:
        by_node.setdefault(failure.node, []).append(failure.failure_class)
    if not by_node:
        return ""
    listed = ", ".join(
        f"{node} ({format_count(len(kinds), 'failure')}: {', '.join(sorted(set(kinds)))})"
        for node, kinds in by_node.items()
    )
    shared = any(failure.evidence != Evidence.LEFT for failure in failures)
    return listed if shared else f"{listed}, only for this job's pods"


def _print_warnings(console: Console, job: Job, now: datetime, printed: list[str]) -> None:
    from disttrain.cli.render import formatting
    from disttrain_operator.manifests.meta import parse_time

    if not job.status.warnings:
        return
    _print_title(console, "Warnings")
    grid = _make_table("TYPE", "REASON", "SINCE", "MESSAGE")
    for warning in job.status.warnings:
        since = formatting.format_age(parse_time(warning.since), now)
        grid.add_row(warning.type, warning.reason, since, _abbreviate_repeat(warning.message, printed))
    _print_table(console, grid)


def _print_conditions(console: Console, job: Job, now: datetime, printed: list[str]) -> None:
    from disttrain.cli.render import formatting
    from disttrain_api.status import SUMMARY_CONDITIONS
    from disttrain_operator.manifests.meta import parse_time

    conditions = [c for c in job.status.conditions or () if c.type not in SUMMARY_CONDITIONS]
    if not conditions:
        return
    _print_title(console, "Conditions")
    grid = _make_table("TYPE", "STATUS", "REASON", "SINCE", "MESSAGE")
    for c in conditions:
        since = formatting.format_age(parse_time(c.last_transition_time), now)
        grid.add_row(c.type, c.status, c.reason, since, _abbreviate_repeat(c.message, printed))
    _print_table(console, grid)


def _print_workers(console: Console, job: Job, workers: Sequence[Worker] | None, now: datetime) -> None:
    from disttrain.cli.render import formatting

    if not workers:
        return
    _print_title(console, "Workers")
    grid = _make_table("INDEX", "POD", "GROUP RANK", "STATUS", "NODE", "CREATED FOR", "AGE")
    for worker in workers:
        created_for = f"start {worker.incarnation}"
        grid.add_row(
            str(worker.index),
            worker.name,
            str(job.members.index(worker.index)) if worker.index in job.members else "standby",
            worker.summary,
            worker.node or formatting.NONE,
            created_for,
            formatting.format_age(worker.created, now),
        )
    _print_table(console, grid)


def _print_step_times(console: Console, job: Job) -> None:
    if job.status.progress is None or not (rows := job.status.progress.step_times):
        return
    _print_title(console, "Time per step" + (" (slowest ranks)" if rows[0].rank is None else ""))
    grid = _make_table("RANK", "DATA", "COMPUTING", "WAITING FOR PEERS")
    for row in rows:
        parts = row.data_seconds, row.compute_seconds, row.wait_seconds
        cells = (f"{seconds * 1000:,.1f} ms ({seconds / (sum(parts) or 1):.0%})" for seconds in parts)
        grid.add_row("median of all" if row.rank is None else str(row.rank), *cells)
    _print_table(console, grid)


def _print_usage(console: Console, workers: Sequence[Worker], usage: Mapping[str, WorkerUsage]) -> None:
    from disttrain.sdk.usage import describe_usage

    if usage:
        _print_title(console, "Resource use")
        _print_rows(console, {w.name: "\n".join(describe_usage(w, usage.get(w.name))) for w in workers})


def _print_events(console: Console, events: Sequence[Event] | None, now: datetime, printed: list[str]) -> None:
    from rich.text import Text

    from disttrain.cli.render import formatting

    if not events:
        return
    _print_title(console, "Events")
    grid = _make_table("AGE", "REASON", "OBJECT", "MESSAGE")
    for event in events[-EVENTS_SHOWN:]:
        style = "yellow" if event.warning else ""
        message = Text(_abbreviate_repeat(event.message, printed), style=style)
        grid.add_row(formatting.format_age(event.time, now), Text(event.reason, style=style), event.about, message)
    _print_table(console, grid)


def _print_next_steps(console: Console, job: Job) -> None:
    from rich.text import Text

    from disttrain.cli.render import advice, rerun

    _print_title(console, "Next")
    for suggestion in (*advice.for_job(job, session.prog()), *rerun.for_job(job)):
        console.print(Text(f"  {suggestion}"), soft_wrap=True)
    if job.succeeded and (job.claim_name or job.storage_url) and job.spec.get("source"):
        console.print(Text(f"  download the results: {advice.format_download_command(job)}"), soft_wrap=True)
