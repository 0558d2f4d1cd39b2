"""Tests for `logs --errors` with errors that did not come from a rank under a running agent."""

from __future__ import annotations

import pytest

from support.api_objects import job, pod
from support.cli import Cli
from support.fakes.api import JOBS, FakeApi


@pytest.fixture
def failed_pod(api: FakeApi) -> FakeApi:
    api.put(JOBS, job(workers=1))
    api.put("pods", pod("mnist", 0, phase="Failed"))
    return api


@pytest.mark.parametrize(
    "error",
    [
        "/usr/bin/python: Error while finding module specification for 'a.b' (ModuleNotFoundError: "
        "No module named 'a')",
        "/usr/bin/python: No module named disttrain_runtime.agent",
        "python: can't open file '/job/train.py': [Errno 2] No such file or directory",
        "python: error while loading shared libraries: libpython3.11.so.1.0: cannot open shared object file",
        "exec /usr/bin/python: exec format error",
        "bash: line 1: torchrun: command not found",
        "train.py: error: unrecognized arguments: --lr",
        "torch.distributed.DistStoreError: Timed out after 901 seconds",
        "[agent] the worker pod is misconfigured: neither an entrypoint nor a command is given",
    ],
)
def test_one_line_error_is_shown(failed_pod: FakeApi, cli: Cli, error: str) -> None:
    failed_pod.print("mnist-0", "starting", "validation error: 0.3, MeanSquaredError: 0.1", error)
    result = cli("logs", "mnist", "--errors")
    assert (result.out.splitlines()[1:], result.err) == ([error], "")


@pytest.mark.parametrize("prefix", ["", "[rank0]: ", "[default0]:[rank0]: "])
def test_traceback_is_shown_whole(failed_pod: FakeApi, cli: Cli, prefix: str) -> None:
    traceback = ["Traceback (most recent call last):", '  File "a.py", line 1', "    run()", "a.Refused: no"]
    lines = [prefix + line for line in traceback]
    failed_pod.print("mnist-0", *lines, "exiting")
    assert cli("logs", "mnist", "--errors").out.splitlines()[1:] == lines


@pytest.mark.parametrize("options", [(), ("--rank", "0")])
def test_cause_is_shown_after_pod_is_gone(api: FakeApi, cli: Cli, options: tuple[str, ...]) -> None:
    api.put(JOBS, job(workers=1))
    last = {"pod": "mnist-0", "incarnation": 2, "class": "Image", "cause": "No module named 'disttrain_runtime'"}
    api.status("mnist", recovery={"count": 2, "last": last})
    result = cli("logs", "mnist", "--errors", *options)
    assert result.out.endswith("pod mnist-0: Image\nNo module named 'disttrain_runtime'\n")
    assert result.err == ""
