"""What makes no sense together is refused when it is applied, with the reason; what does is let through."""

from __future__ import annotations

from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from cel import evaluate

from disttrain.api import crd, schema
from disttrain.api.spec import DistTrainJobSpec
from disttrain.api.strategy import Strategy
from disttrain_contract import combinations
from disttrain_operator.manifests.strategy import strategy_config

NOISE = {"noiseMultiplier": 1.0, "maxGradNorm": 1.0, "delta": 1e-5}


def validation_errors(spec: dict[str, Any]) -> list[str]:
    """What the API server would say about `spec.strategy`, with the schema's defaults filled in as it does."""
    filled = Strategy.model_validate(spec).model_dump(by_alias=True, exclude_none=True)
    found: list[str] = []
    judge(spec_node()["properties"]["strategy"], filled, found)
    return found


@cache
def spec_node() -> dict[str, Any]:
    """The schema of `spec`. Making it takes longer than asking its rules."""
    node: dict[str, Any] = crd.crd()["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]
    return node


def judge(node: dict[str, Any], value: Any, found: list[str]) -> None:
    at_creation = [r for r in node.get(schema.RULES, []) if "oldSelf" not in r["rule"]]
    found += [r["message"] for r in at_creation if not evaluate(r["rule"], {"self": value})]
    for name, child in node.get("properties", {}).items():
        if isinstance(value, dict) and name in value:
            judge(child, value[name], found)


@pytest.mark.parametrize("method", ["none", "fp16", "bf16", "powerSGD", "topK", "sign"])
def test_every_compression_goes_with_all_reduce(method: str) -> None:
    assert validation_errors({"compression": {"method": method}, "accumulate": 2, "precision": "fp16"}) == []


@pytest.mark.parametrize("synchronization", [{"servers": 2}, {"maxStaleness": 4}, {"servers": 1, "maxStaleness": 0}])
def test_a_parameter_server_says_how_many_and_how_old(synchronization: dict[str, Any]) -> None:
    assert (
        validation_errors({"synchronization": {"method": "parameterServer", **synchronization}, "maxGradNorm": 1.0})
        == []
    )


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        (
            {"parallelism": {"shard": "full"}, "synchronization": {"method": "diLoCo"}},
            "take shard: hybrid, which makes one of each worker",
        ),
        (
            {"parallelism": {"shard": "full"}, "synchronization": {"method": "parameterServer", "maxStaleness": 4}},
            "take shard: hybrid, which makes one of each worker",
        ),
        ({"compression": {"method": "sign", "rank": 2}}, "compression.rank is for powerSGD"),
        ({"compression": {"method": "sign", "ratio": 0.1}}, "compression.ratio is for topK"),
        ({"compression": {"method": "sign"}, "parallelism": {"shard": "full"}}, "take shard: hybrid, or fp16 or bf16"),
        (
            {"compression": {"method": "bf16"}, "parallelism": {"shard": "full"}},
            "set compression.errorFeedback to false",
        ),
        (
            {"privacy": NOISE, "parallelism": {"tensor": 2}, "precision": "bf16"},
            "is rounded and may be longer: use fp32",
        ),
        ({"synchronization": {"servers": 2}}, "servers is for parameterServer"),
        ({"synchronization": {"maxStaleness": 2}}, "maxStaleness is for parameterServer and asyncRing"),
        (
            {"synchronization": {"method": "gossip", "everySteps": 100, "globalSyncEverySteps": 10}},
            "there would be nothing but meetings",
        ),
        (
            {"synchronization": {"method": "asyncRing", "everySteps": 50}},
            "must be less than globalSyncEverySteps (50 if unset)",
        ),
        ({"synchronization": {"method": "gossip", "globalSyncEverySteps": 1}}, "everySteps (1 if unset) must be less"),
        (
            {"parallelism": {"pipeline": {"stages": 1, "schedule": "zeroBubble", "microbatches": 4}}},
            "one stage is no pipeline",
        ),
        ({"parallelism": {"pipeline": {"stages": 1, "microbatches": 4}}}, "one stage is no pipeline"),
    ],
)
def test_what_makes_no_sense_is_refused_with_the_reason(spec: dict[str, Any], reason: str) -> None:
    assert any(reason in complaint for complaint in validation_errors(spec))
    assert any(reason in complaint for complaint in combinations.validation_errors(strategy_config(spec)))


@pytest.mark.parametrize(
    "spec",
    [
        {"synchronization": {"method": "gossip", "everySteps": 9, "globalSyncEverySteps": 10}},
        {"synchronization": {"method": "modelAveraging", "everySteps": 100}},
        {"parallelism": {"pipeline": {"stages": 1}}},
        {"parallelism": {"pipeline": {"stages": 2, "schedule": "zeroBubble", "microbatches": 4}}},
    ],
)
def test_what_comes_near_is_let_through(spec: dict[str, Any]) -> None:
    assert validation_errors(spec) == combinations.validation_errors(strategy_config(spec)) == []


HALF = {"method": "bf16", "errorFeedback": False}
SERVERS = {"synchronization": {"method": "parameterServer", "servers": 4}}


@pytest.mark.parametrize(
    ("strategy", "workers", "processes", "reason"),
    [
        (SERVERS, 3, 1, "servers is more than there are ranks"),
        (SERVERS, 2, 2, None),
        ({"parallelism": {"pipeline": {"stages": 2}}, "compression": HALF}, 2, 1, "no replicas"),
        ({"parallelism": {"tensor": 2, "shard": "full"}}, 1, 2, "no replicas"),
        ({"parallelism": {"tensor": 2, "pipeline": {"stages": 2}, "shard": "full"}}, 2, 2, "no replicas"),
        ({"parallelism": {"tensor": 2, "shard": "full"}, "compression": HALF}, 2, 2, None),
        ({"parallelism": {"tensor": 2}}, 2, 1, None),
        ({"parallelism": {"shard": "full"}, "compression": HALF}, 1, 1, None),
        ({"parallelism": {"shard": "hybrid", "pipeline": {"stages": 2}}}, 2, 2, None),
    ],
)
def test_what_so_few_ranks_cannot_do_is_refused_by_the_api_server_and_by_torchrun(
    strategy: dict[str, Any], workers: int, processes: int, reason: str | None
) -> None:
    job = {"image": "x", "entrypoint": "a:b", "workers": workers, "processesPerWorker": processes, "strategy": strategy}
    said = refusals(job)
    assert len(said) == (reason is not None) and all(str(reason) in words for words in said)
    ours = combinations.world_size_errors(strategy_config(strategy), workers * processes)
    assert [words.partition(" (auto is ")[0] for words in said] == [f"strategy.{words}" for words in ours]


def test_workers_that_are_stages_come_in_whole_pipelines() -> None:
    strategy = {"parallelism": {"shard": "hybrid", "pipeline": {"stages": 2}}}
    (said,) = refusals({"image": "x", "entrypoint": "a:b", "workers": 3, "processesPerWorker": 2, "strategy": strategy})
    assert "pipeline.stages must divide workers" in said


def test_a_job_may_have_more_servers_than_ranks_while_it_is_small() -> None:
    job = {"image": "x", "entrypoint": "a:b", "workers": 2, "strategy": SERVERS}
    assert refusals({**job, "elastic": {"minWorkers": 1, "maxWorkers": 4}}) == []
    assert len(refusals({**job, "elastic": {"minWorkers": 1, "maxWorkers": 3}})) == 1


def refusals(spec: dict[str, Any]) -> list[str]:
    """What the API server would say about a whole spec, with the schema's defaults filled in as it does."""
    found: list[str] = []
    judge(spec_node(), DistTrainJobSpec.model_validate(spec).model_dump(by_alias=True, exclude_none=True), found)
    return found


DOCS = Path(__file__).parents[3] / "docs" / "strategies" / "README.md"
YES, NO = "✓", "—"


def by(method: str) -> dict[str, Any]:
    return {"strategy": {"synchronization": {"method": method}}}


WAYS: dict[str, list[dict[str, Any]]] = {
    "allReduce": [by("allReduce")],
    "parameterServer": [by("parameterServer")],
    **{method: [by(method)] for method in ("modelAveraging", "diLoCo", "roundRobin", "asyncRing", "gossip")},
    "compression": [{"strategy": {"compression": {"method": m}}} for m in ("powerSGD", "topK", "sign")],
    "compression to 16 bits": [
        {"strategy": {"compression": {"method": m, "errorFeedback": False}}} for m in ("fp16", "bf16")
    ],
    "pipeline": [{"strategy": {"parallelism": {"pipeline": {"stages": 2}}}}],
    "tensor": [{"strategy": {"parallelism": {"tensor": 2}}}],
    "shard": [{"strategy": {"parallelism": {"shard": "full"}}}],
    "shard: hybrid": [{"processesPerWorker": 4, "strategy": {"parallelism": {"shard": "hybrid"}}}],
    "privacy": [{"strategy": {"privacy": NOISE}}],
    "privacy of workers": [{"strategy": {"privacy": {**NOISE, "unit": "worker"}}}],
    "accumulate": [{"strategy": {"accumulate": 2}}],
    "bf16": [{"strategy": {"precision": "bf16"}}],
    "fp16": [{"strategy": {"precision": "fp16"}}],
    "activationCheckpointing": [{"strategy": {"activationCheckpointing": True}}],
    "maxGradNorm": [{"strategy": {"maxGradNorm": 1.0}}],
    "elastic": [{"elastic": {"minWorkers": 2, "maxWorkers": 4}}],
}


def merged(one: dict[str, Any], other: dict[str, Any]) -> dict[str, Any]:
    both = {k: merged(v, other[k]) for k, v in one.items() if isinstance(v, dict) and isinstance(other.get(k), dict)}
    return {**one, **other, **both}


ONE_FIELD = ({"privacy", "privacy of workers"}, {"compression", "compression to 16 bits"}, {"shard", "shard: hybrid"})
"""Two values of one field."""
REASONS = {conflict.reason for conflict in combinations.CONFLICTS}


def verdict(row: str, column: str) -> str:
    """What the API server says to both in one job, of four workers with one process each; ranks say the same."""
    if {row, column} in ONE_FIELD:
        return NO
    job = {
        "image": "x",
        "entrypoint": "a:b",
        "workers": 4,
        "processesPerWorker": 1,
        "checkpoint": {"volume": {"size": "1Gi"}},
    }
    if "privacy of workers" in (row, column):  # it is with one of these, or with nothing
        job = merged(job, by("modelAveraging"))
    found = set()
    for one, other in product(WAYS[row], WAYS[column]):
        spec = merged(merged(job, one), other)
        said = refusals(spec)
        by_ranks = combinations.validation_errors(strategy_config(spec.get("strategy", {})))
        assert set(by_ranks) == REASONS.intersection(said), "ranks differ"
        found.add(NO if said else YES)
    (same,) = found
    return same


def table() -> dict[str, dict[str, str]]:
    """Row → column → mark, as the page shows it."""
    lines = DOCS.read_text().split("**What goes together**")[1].split("\n## ")[0].strip().splitlines()
    rows = [[c.strip().replace("`", "") for c in line.strip("|").split("|")] for line in lines if line.startswith("|")]
    (_, *columns), _, *body = rows
    return {name: dict(zip(columns, marks, strict=True)) for name, *marks in body}


def test_the_docs_say_what_goes_together_as_the_api_server_does() -> None:
    shown = table()
    assert set(shown) | set(next(iter(shown.values()))) == set(WAYS), "something is in no row and no column"
    for row, marks in shown.items():
        assert {c: mark for c, mark in marks.items() if mark} == {c: verdict(row, c) for c in marks if c != row}, row
