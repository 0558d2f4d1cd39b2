"""Gives the project's own parsers seeded random input. Each must return a result or raise the error that it declares.

HYPOTHESIS_PROFILE=explore runs them with many more, unseeded inputs.
"""

import json
import shlex
from contextlib import suppress
from dataclasses import asdict, fields

import pytest
from hypothesis import given
from hypothesis import strategies as st

from disttrain.cli.run import parse_size
from disttrain.sdk import log_lines
from disttrain.sdk.check import check
from disttrain.sdk.errors import BadInput
from disttrain.sdk.run.ignore import find_last_match, parse_rules
from disttrain.sdk.run.options import JobOptions, apply_options
from disttrain.sdk.tune import read
from disttrain_contract import history, launch_line, launchers, verification
from disttrain_contract.decode import build
from disttrain_operator.manifests import quantity
from disttrain_runtime.agent.diagnosis.tracebacks import find_last_traceback
from disttrain_runtime.agent.launching.python_command import parse_python_command
from disttrain_runtime.checkpoint.framework.calls import CallRecord
from disttrain_runtime.run_record import RunRecord
from support.api_objects import job

NUMBERS = ["0", "1", "-1", "2.5", "1e999", "nan", "²", "٣", "9" * 400, "9" * 5000]
JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.sampled_from(["", "a", "min", "é\0", 10**400]),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from(["a", "low", "high", "step", "choices", "spec", "args"]), inner, max_size=3)
    ),
    max_leaves=5,
)
LAUNCHERS = ["torchrun", "accelerate launch", "deepspeed", "python -m torch.distributed.run", "python", "env"]
OPTIONS = ["--nnodes", "--nproc_per_node", "--num_processes", "--num_gpus", "--num_machines", "-m", "-c", "--", "a.py"]


def join(*pieces):
    return st.lists(st.sampled_from([*pieces, *NUMBERS]), max_size=8).map("".join)


@given(st.sampled_from(LAUNCHERS), st.lists(st.sampled_from(OPTIONS) | join(*OPTIONS, *"=:$'\" ;", "auto"), max_size=5))
def test_launch_line(program, arguments):
    words = [*program.split(), *arguments]
    launchers.parse_launcher(words)
    parse_python_command(words)
    for command in (words, ["bash", "-c", " ".join(words)], ["bash", "-c", shlex.join(words)]):
        assert launch_line.find_spec_problem({"command": command, "workers": 2}) != ""


@pytest.mark.parametrize("kind", [RunRecord, CallRecord, history.HistoryRecord, verification.RankRecord])
@given(data=st.data())
def test_stored_record(kind, data):
    raw = data.draw(st.dictionaries(st.sampled_from([field.name for field in fields(kind)]), JSON, max_size=4))
    with suppress(ValueError):
        assert asdict(build(kind, raw)).keys() >= raw.keys()


@given(join(*"-,. e+", "Gi", "G", "m"))
def test_sizes_and_ranks(text):
    assert (amount := quantity.parse(text)) is None or amount.is_finite()
    with suppress(BadInput):
        assert parse_size("--memory", text) >= 0
    with suppress(BadInput):
        assert min(log_lines.parse_ranks(text)) >= 0


@given(st.sampled_from(["env", "secrets", "volumes", "compression"]), join(*"a=:,/[$", "rank", "ro", "\udcff"))
def test_option(name, text):
    with suppress(BadInput):
        options = JobOptions(**{name: text if name == "compression" else (text,)})
        assert all(error.message for error in check(apply_options(job(), options)))


@given(st.lists(join(*"a/*?![]\\-^# ", "**"), max_size=3), st.booleans())
def test_ignore_rules(lines, is_directory):
    rules = parse_rules(lines, "/base", "in a file")
    assert find_last_match(rules, "/base/a/1", is_directory=is_directory) in (None, *rules)


@given(join("Traceback (most recent call last):", "\n", "  ", "| ", "[rank", "]: ", "[rank ", "] ", "SyntaxError: "))
def test_output_of_rank(text):
    assert (trace := find_last_traceback(text)) is None or trace.message
    assert log_lines.parse("pod", text.encode()).pod == "pod"


@given(st.sampled_from(["name", "trials", "seed", "parameters", "lr", "job", "metadata", "spec", "args"]), JSON)
def test_search_file(tmp_path_factory, key, value):
    spec = {"entrypoint": "a:b", "args": []}
    parameters = {"lr": {"choices": [1]}}
    search = {"name": "a", "metric": "b", "mode": "min", "trials": 1, "seed": 0, "parameters": parameters}
    search["job"] = {"metadata": {}, "spec": spec}
    next(part for part in (search, parameters, search["job"], spec) if key in part)[key] = value
    (path := tmp_path_factory.getbasetemp() / "search.json").write_text(json.dumps(search))
    with suppress(BadInput):
        assert read(path, local=True).manifest(0, {"lr": 1}, "")["spec"]["args"][-1].startswith("--lr=")
