"""The `doctor` command, which checks whether a cluster can run jobs."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict
from enum import StrEnum
from typing import TYPE_CHECKING, Annotated

import typer

from disttrain.cli import options, session
from disttrain.cli.exits import CliExitCode

if TYPE_CHECKING:
    from disttrain.sdk.doctor.checks import Finding

STYLES = {"ok": "green", "unknown": "dim", "warning": "yellow", "error": "bold red"}


class DoctorOutput(StrEnum):
    """The output formats of `doctor`."""

    TEXT = "text"
    JSON = "json"


Gpus = Annotated[
    int, typer.Option("--gpus", metavar="N", min=0, help="Require a node with this many GPUs.", show_default=False)
]
Format = Annotated[DoctorOutput, typer.Option("--output", "-o", metavar="text|json", help="Output format.")]


def doctor(
    gpus: Gpus = 0,
    output: Format = DoctorOutput.TEXT,
    namespace: options.Namespace = None,
    context: options.Context = None,
    kubeconfig: options.Kubeconfig = None,
) -> int:
    """Check whether a cluster can run jobs, and show how to fix each problem.

    It checks the operator, the CRD, storage, nodes, GPUs, quotas, DNS and your permissions, and tries each kind of pod
    in a server dry run. It changes nothing. A resource that you may not read is reported as unknown.
    The exit code is 1 if there is an error, and 2 if the cluster does not respond.
    """
    from disttrain.sdk.doctor.checks import Severity, run_checks
    from disttrain.sdk.doctor.state import StateReader

    client = session.client(kubeconfig, context, namespace)
    findings = run_checks(StateReader(client.transport, client.namespace).read(), session.now(), gpus=gpus)
    is_ok = all(finding.status is not Severity.ERROR for finding in findings)
    if output is DoctorOutput.JSON:
        report = {"namespace": client.namespace, "ok": is_ok, "findings": [asdict(f) for f in findings]}
        print(json.dumps(report, indent=2))
    else:
        _print_findings(client.location, findings)
    return CliExitCode.SUCCEEDED if is_ok else CliExitCode.FAILED


def _print_findings(location: str, findings: Sequence[Finding]) -> None:
    from rich.text import Text

    from disttrain.sdk.escape import escape_control_chars
    from disttrain_operator.core.wording import format_count

    console = session.out()
    console.print(Text(f"checking {location}", style="dim"), soft_wrap=True)
    for finding in findings:
        status = (f"{finding.status:<9}", STYLES[finding.status])
        line = Text.assemble(status, (f"{finding.check:<13}", "bold"), escape_control_chars(finding.message))
        console.print(line, soft_wrap=True)
        if finding.fix:
            console.print(Text(f"{'':<22}→ {escape_control_chars(finding.fix)}"), soft_wrap=True)
    counts = Counter(finding.status.value for finding in findings)
    problems = [format_count(counts[status], status) for status in ("error", "warning") if counts[status]]
    unknown = f"; {format_count(counts['unknown'], 'check')} could not be completed" if counts["unknown"] else ""
    console.print(Text(f"\n{', '.join(problems) or 'no problems found'}{unknown}", style="bold"))
