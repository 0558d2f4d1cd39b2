"""Tests `stacks`, and `describe` and `logs` of a local run, without workers."""

from __future__ import annotations

import json
from contextlib import closing
from dataclasses import asdict
from pathlib import Path

import pytest

from disttrain.cli import stacks
from disttrain.local.directory import OutputDirectory
from disttrain.local.logs import read_local_logs
from disttrain.sdk.errors import NotAllowed, TimedOut
from disttrain.sdk.job import Worker
from disttrain_contract import paths
from disttrain_contract.inspection import Frame, RankStacks, StackSample, WorkerInspection
from support.api_objects import job
from support.cli import Cli

MAIN = Frame("/work/train.py", 30, "<module>")
LOAD = Frame("/work/data.py", 7, "load\x1b[2J")
REDUCE = Frame("/lib/torch/c10d.py", 9, "all_reduce")
START = Frame("/disttrain/lib/disttrain_runtime/agent/forkserver/script.py", 1, "main")


class FakeAccess:
    def __init__(self, *answers: list[RankStacks] | Exception) -> None:
        self._answers = {f"job-{index}": answer for index, answer in enumerate(answers)}

    def list_workers(self) -> list[Worker]:
        status = {"containerStatuses": [{"name": "trainer", "state": {"running": {}}}]}
        return [Worker({"metadata": {"name": name}, "status": status}) for name in self._answers]

    def run(self, worker: Worker, arguments, seconds) -> str:
        if isinstance(answer := self._answers[worker.name], Exception):
            raise answer
        return json.dumps(asdict(WorkerInspection(stacks=tuple(answer))))


def at(rank: int, *frames: Frame) -> RankStacks:
    return RankStacks(rank=rank, samples=(StackSample(frames=frames),))


@pytest.fixture
def workers(monkeypatch):
    return lambda *answers: monkeypatch.setattr(stacks, "open_access", lambda *_: FakeAccess(*answers))


def test_rarest_stack_comes_first(cli: Cli, workers) -> None:
    first = [at(0, REDUCE, MAIN), at(1, REDUCE, MAIN, START), at(2, LOAD, MAIN), at(3, REDUCE, MAIN)]
    workers(first, [RankStacks(rank=4, problem="stopped")], TimedOut("no answer"))
    result = cli("stacks", "job")
    rare, common = result.out.split("\n\n")
    assert rare.startswith("Rank 2 ") and rare.endswith('File "/work/data.py", line 7, in load^[[2J')
    assert common.startswith("3 ranks: 0-1,3 ") and "forkserver" not in common
    assert result.code == 0 and result.err.splitlines() == ["job-2: no answer", "rank 4: stopped"]


def test_profile_weighs_ranks_equally(cli: Cli, workers) -> None:
    samples = StackSample(frames=(LOAD,), count=10), StackSample(frames=(REDUCE, MAIN), count=30)
    workers([RankStacks(rank=0, samples=samples), at(1, REDUCE, MAIN)])
    rows = [line.split()[:3] for line in cli("stacks", "job", "--seconds", "1").out.splitlines()[1:]]
    assert rows == [["87.5%", "0-1", "work/train.py:30"], ["12.5%", "0", "work/data.py:7"]]


def test_stacks_name_what_is_missing(cli: Cli, workers) -> None:
    workers([])
    assert cli("stacks", "job").code == 1
    for seconds in ("-1", "nan", "301"):
        assert "from 0 to 300 seconds" in cli("stacks", "job", f"--seconds={seconds}").err
    workers(NotAllowed("you may not create pods/exec", status=403))
    assert (result := cli("stacks", "job")).code == 2 and "pods/exec" in result.err


def write_log(file, *lines: str) -> None:
    Path(file).parent.mkdir(parents=True, exist_ok=True)
    with Path(file).open("a") as stream:
        stream.writelines(lines)


@pytest.fixture
def run(tmp_path: Path, monkeypatch) -> Path:
    """The directory of a run that was killed after one restart."""
    monkeypatch.chdir(tmp_path)
    path = tmp_path / "disttrain-runs" / "train-20300101-000000"
    raw = job("train", checkpoint={"volume": {"size": "1Gi"}})
    raw["metadata"] |= {"uid": "run-1", "creationTimestamp": "2030-01-01T00:00:00Z"}
    raw["status"] = {"state": "Running", "progress": {"step": 12}}
    with closing(OutputDirectory(path)) as directory:
        directory.write_state(raw, [], [])
    write_log(paths.log_file(path, 1, 0), "2029-01-01T00:00:01Z earlier run\n", "2030-01-01T00:00:01Z a\n")
    write_log(paths.log_file(path, 1, 1), "2030-01-01T00:00:02Z KeyError: 'b'\n")
    write_log(paths.agent_log_file(path, 0), "2030-01-01T00:00:03Z c\n")
    write_log(paths.log_file(path, 2, 0), "2030-01-01T00:00:04Z d\n")
    return path


def test_describe_shows_a_local_run(cli: Cli, run: Path) -> None:
    for arguments in ([str(run)], ["--local", "train"]):
        result = cli("describe", *arguments)
        assert result.code == 0 and result.out.startswith("train  Stopped\nlocal run in ") and "step 12" in result.out


def test_logs_of_a_local_run_are_merged(cli: Cli, run: Path) -> None:
    def read(*options: str) -> list[str]:
        return cli("logs", str(run), *options).out.splitlines()

    assert read() == ["[rank 0] a", "[rank 1] KeyError: 'b'", "[train-0] c", "[rank 0] d"] == read("--follow")
    assert read("--rank", "0", "--tail", "1") == ["[rank 0] d"]
    assert read("--all")[0] == "[rank 0] earlier run"
    assert read("--errors")[1:] == ["KeyError: 'b'"]


def test_follow_continues_in_a_rotated_file(run: Path) -> None:
    file = Path(paths.log_file(run, 1, 1))
    directory = OutputDirectory(run)
    lines = read_local_logs(run, "train", ranks=frozenset({1}), follow=True)
    write_log(file, "2030-01-01T00:00:05Z half")
    assert next(lines).text == "KeyError: 'b'"
    write_log(file, " a line\n")
    file.rename(f"{file}.1")
    write_log(file, "2030-01-01T00:00:06Z new\n")
    directory.close()
    assert [line.text for line in lines] == ["half a line", "new"]


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["describe", "./missing"], "is not the output directory"),
        (["logs", "--local", "other"], "there is no local run"),
        (["describe", "--local", "train", "-n", "ml"], "is for a cluster"),
        (["stacks", "--local", "train"], "no running worker"),
        (["debug", "--local", "train"], "no running worker"),
    ],
)
def test_wrong_local_run_is_refused(cli: Cli, run: Path, arguments, expected) -> None:
    assert (result := cli(*arguments)).code == 2 and expected in result.err


def test_damaged_job_file_is_named(cli: Cli, run: Path) -> None:
    (run / ".disttrain" / "job.json").write_text("{")
    assert (result := cli("describe", str(run))).code == 2 and "cannot read the run" in result.err
