"""The operations, and how each interface performs them."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from benchmarks.operations.inputs import JOB, NEW_JOB, PENDING_JOB, Inputs, build_job, format_local_run
from disttrain.dashboard.local import get_run_id
from disttrain.sdk.export import FolderSource, export_model
from disttrain.sdk.run.archive import pack_files
from disttrain.sdk.run.files import select_files
from disttrain_contract import labels

KUBECTL, CLI, SDK, DASHBOARD, BASELINE = INTERFACES = ("kubectl", "CLI", "SDK", "Dashboard", "Other tool")
Call = str | Callable[[Inputs], object]
"""A shell command or a function."""


@dataclass(frozen=True, slots=True)
class Operation:
    """Something that a user does.

    Attributes:
        other_tool: What the user would take without disttrain.
        calls: The call of each interface that has the operation.
        expected: A text that the output or the result of each call must contain.
    """

    other_tool: str
    calls: Mapping[str, Call]
    expected: str = ""


def _switch_suspension(kind: str) -> str:
    patch = 'kubectl patch {} {} --type=merge -p \'{{"spec": {{"suspend": {}}}}}\''
    return "; ".join(patch.format(kind, PENDING_JOB, value) for value in ("true", "false"))


def _request_local(view: str, query: str = "") -> Call:
    return lambda inputs: inputs.request(f"local/{view}?id={get_run_id(inputs.folder / 'run')}{query}")


def _pack_project(inputs: Inputs) -> object:
    return pack_files(select_files(inputs.folder / "project"), inputs.folder / "scratch/source.tar.gz")


def _run_with_torchrun(inputs: Inputs) -> str:
    return inputs.run(f"torchrun --standalone script.py {inputs.size.megabytes} {inputs.size.lines} scratch/weights.pt")


_PODS = f"kubectl get pods -l {labels.JOB}={JOB}"
_LOG = "run/logs/*/rank-0.log"
_CONVERT = "import torch, safetensors.torch as s; s.save_file(torch.load('run.pt'), 'scratch/model.safetensors')"
OPERATIONS = {
    "list": Operation("kubectl with Jobs", {
        KUBECTL: "kubectl get dtj",
        CLI: "disttrain list",
        SDK: lambda inputs: [(job.name, job.state) for job in inputs.client.list_jobs()],
        DASHBOARD: lambda inputs: inputs.request("cluster/jobs"),
        BASELINE: "kubectl get jobs",
    }, JOB),
    "get": Operation("kubectl with a Job", {
        KUBECTL: f"kubectl get dtj {JOB}",
        CLI: f"disttrain get {JOB}",
        SDK: lambda inputs: inputs.client.get_job(JOB).name,
        BASELINE: f"kubectl get job {JOB}",
    }, JOB),
    "describe": Operation("kubectl with a Job and its pods", {
        KUBECTL: f"kubectl describe dtj/{JOB}; {_PODS}",
        CLI: f"disttrain describe {JOB}",
        DASHBOARD: lambda inputs: inputs.request(f"cluster/job?id={inputs.client.namespace}/{JOB}"),
        BASELINE: f"kubectl describe job/{JOB}; {_PODS}",
    }, JOB),
    "wait": Operation("kubectl with a Job", {
        KUBECTL: f"kubectl wait dtj/{JOB} --for=condition=Succeeded",
        CLI: f"disttrain wait {JOB}",
        SDK: lambda inputs: inputs.client.wait_for_job_status(JOB),
        BASELINE: f"kubectl wait job/{JOB} --for=jsonpath={{.metadata.name}}={JOB}",
    }),
    "validate": Operation("kubectl with a Job", {
        KUBECTL: "kubectl apply --dry-run=server -f job.json",
        CLI: "disttrain submit --dry-run -f job.json",
        SDK: lambda inputs: inputs.client.submit(build_job(NEW_JOB), dry_run=True),
        BASELINE: "kubectl apply --dry-run=server -f batch.json",
    }, NEW_JOB),
    "submit and delete": Operation("kubectl with a Job", {
        KUBECTL: "kubectl apply -f job.json; kubectl delete -f job.json",
        CLI: f"disttrain submit -f job.json; disttrain delete {NEW_JOB}",
        SDK: lambda inputs: (inputs.client.submit(build_job(NEW_JOB)), inputs.client.delete_job(NEW_JOB)),
        BASELINE: "kubectl apply -f batch.json; kubectl delete -f batch.json",
    }, NEW_JOB),
    "suspend and resume": Operation("kubectl with a Job", {
        KUBECTL: _switch_suspension("dtj"),
        CLI: f"disttrain suspend {PENDING_JOB}; disttrain resume {PENDING_JOB}",
        SDK: lambda inputs: (inputs.client.suspend(PENDING_JOB), inputs.client.resume(PENDING_JOB)),
        BASELINE: _switch_suspension("job"),
    }, PENDING_JOB),
    "select files": Operation("git ls-files", {
        CLI: "cd project; disttrain run --list-files",
        SDK: lambda inputs: select_files(inputs.folder / "project").files[0],
        BASELINE: "git init -q scratch; cd project; git --git-dir=../scratch/.git ls-files --others --exclude-standard",
    }, "module0.py"),
    "pack files": Operation("tar", {SDK: _pack_project, BASELINE: "tar czf scratch/source.tar.gz project"}),
    "run locally": Operation("torchrun", {
        CLI: lambda inputs: inputs.run(format_local_run(inputs.size, "scratch/run")),
        BASELINE: _run_with_torchrun,
    }, "the last line"),
    "read a log": Operation("cat", {
        CLI: "disttrain logs ./run",
        DASHBOARD: _request_local("log", "&source=1&lines=all"),
        BASELINE: f"cat {_LOG}",
    }, "the last line"),
    "read the end of a log": Operation("tail", {
        CLI: "disttrain logs ./run --tail 100",
        DASHBOARD: _request_local("log", "&source=1&lines=100"),
        BASELINE: f"tail -n 100 {_LOG}",
    }, "the last line"),
    "export": Operation("torch.load and safetensors", {
        CLI: "disttrain export ./run scratch/model",
        SDK: lambda inputs: export_model(FolderSource(inputs.folder / "run"), inputs.folder / "scratch/model"),
        BASELINE: f'python -c "{_CONVERT}"',
    }),
}  # fmt: skip
