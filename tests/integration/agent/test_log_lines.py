"""What a log collector reads from the standard output of a real agent."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from disttrain_contract.log_lines import split_rank
from support.harness.agent_process import AgentProcess, python, until

RECORD = {"level": "info", "message": "x" * 40_000}
PROGRAM = """\
import json, sys, time
print(json.dumps({"level": "info", "message": "x" * 40_000}), flush=True)
print("text", flush=True)
for done in range(60):
    print(f"\\r{done}/60 shards", end="", file=sys.stderr, flush=True)
time.sleep(100)
"""


@pytest.fixture(params=["Ranked", "Raw"])
def agent(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[str, AgentProcess]]:
    process = AgentProcess(tmp_path, replace(python(PROGRAM), processes_per_worker=1, log_format=request.param))
    yield request.param, process.start()
    process.cleanup()


async def test_json_stays_parseable_and_a_bar_appears(agent: tuple[str, AgentProcess]) -> None:
    log_format, process = agent
    await until(lambda: "59/60 shards\n" in process.output, "the bar")
    record, text, *_, bar = [line for line in process.output.split("\n") if line and not line.startswith("[agent]")]
    if log_format == "Raw":
        assert (record, text, bar) == (json.dumps(RECORD), "text", "59/60 shards")
    else:
        assert json.loads(record) == RECORD | {"disttrain_rank": 0} and split_rank(record) == (0, json.dumps(RECORD))
        assert (text, bar) == ("[rank 0] text", "[rank 0] 59/60 shards")


async def test_crash_with_raw_logs_leaves_the_kubelet_no_reason_to_report_them(tmp_path: Path) -> None:
    run = replace(python("import time; print('private', flush=True); time.sleep(100)"), log_format="Raw")
    process = AgentProcess(tmp_path, replace(run, processes_per_worker=1)).start()
    try:
        await until(lambda: "private\n" in process.output, "the output")
        assert "without a report" in process.termination_log.read_text()
    finally:
        process.cleanup()
