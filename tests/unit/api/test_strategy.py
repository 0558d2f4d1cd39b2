"""The API server and the ranks accept and reject the same strategies, as the documentation lists them."""

from __future__ import annotations

from functools import cache
from itertools import product
from pathlib import Path
from typing import Any

import cel
import pytest

from disttrain_api import crd, schema
from disttrain_api.spec import DistTrainJobSpec
from disttrain_api.strategy import Strategy
from disttrain_contract import combinations
from disttrain_operator.parsing.observe_spec import parse_strategy

NOISE = {"noiseMultiplier": 1.0, "maxGradNorm": 1.0, "delta": 1e-5}

compile_rule = cache(cel.compile)


def validation_errors(spec: dict[str, Any]) -> list[str]:
    """Return the API server's errors for `spec.strategy`, after filling in the schema's defaults."""
    filled = Strategy.model_validate(spec).model_dump(by_alias=True, exclude_none=True)
    results: list[str] = []
    collect_rule_errors(spec_node()["properties"]["strategy"], filled, results)
    return results


@cache
def spec_node() -> dict[str, Any]:
    """Return the schema of `spec`, which is slower to generate than to evaluate."""
    node: dict[str, Any] = crd.crd()["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["spec"]
    return node


def collect_rule_errors(node: dict[str, Any], value: Any, results: list[str]) -> None:
    at_creation = [r for r in node.get(schema.RULES, []) if "oldSelf" not in r["rule"]]
    results += [r["message"] for r in at_creation if not compile_rule(r["rule"]).execute({"self": value})]
    for name, child in node.get("properties", {}).items():
        if isinstance(value, dict) and name in value:
            collect_rule_errors(child, value[name], results)


@pytest.mark.parametrize("method", ["none", "fp16", "bf16", "powerSGD", "topK"])
def test_all_reduce_accepts_every_compression(method: str) -> None:
    assert validation_errors({"compression": {"method": method}, "accumulate": 2, "precision": "fp16"}) == []


@pytest.mark.parametrize("synchronization", [{"servers": 2}, {"maxStaleness": 4}, {"servers": 1, "maxStaleness": 0}])
def test_parameter_server_options_are_accepted(synchronization: dict[str, Any]) -> None:
    assert (
        validation_errors({"synchronization": {"method": "parameterServer", **synchronization}, "maxGradNorm": 1.0})
        == []
    )


@pytest.mark.parametrize(
    ("spec", "reason"),
    [
        (
            {"parallelism": {"shard": "full"}, "synchronization": {"method": "diLoCo"}},
            "Use shard: hybrid, which makes each worker a replica",
        ),
        (
            {"parallelism": {"shard": "full"}, "synchronization": {"method": "parameterServer", "maxStaleness": 4}},
            "Use shard: hybrid, which makes each worker a replica",
        ),
        ({"compression": {"method": "topK", "rank": 2}}, "compression.rank is for powerSGD"),
        ({"compression": {"method": "powerSGD", "ratio": 0.1}}, "compression.ratio is for topK"),
        ({"compression": {"method": "topK"}, "parallelism": {"shard": "full"}}, "Use shard: hybrid, or fp16 or bf16"),
        (
            {"compression": {"method": "bf16"}, "parallelism": {"shard": "full"}},
            "Set compression.errorFeedback to false",
        ),
        ({"privacy": NOISE, "parallelism": {"tensor": 2}}, "For a sharded model, use privacy.unit worker"),
        ({"synchronization": {"servers": 2}}, "servers is for parameterServer"),
        ({"synchronization": {"maxStaleness": 2}}, "maxStaleness is for parameterServer and asyncRing"),
        (
            {"synchronization": {"method": "gossip", "everySteps": 100, "globalSyncEverySteps": 10}},
            "To synchronize globally every time, choose modelAveraging",
        ),
        (
            {"synchronization": {"method": "asyncRing", "everySteps": 50}},
            "must be less than globalSyncEverySteps (50 if unset)",
        ),
        ({"synchronization": {"method": "gossip", "globalSyncEverySteps": 1}}, "everySteps (1 if unset) must be less"),
        (
            {"parallelism": {"pipeline": {"stages": 1, "schedule": "zeroBubble", "microbatches": 4}}},
            "one stage is not a pipeline",
        ),
        ({"parallelism": {"pipeline": {"stages": 1, "microbatches": 4}}}, "one stage is not a pipeline"),
    ],
)
def test_conflict_is_rejected_with_reason(spec: dict[str, Any], reason: str) -> None:
    assert any(reason in error for error in validation_errors(spec))
    assert any(reason in error for error in combinations.validation_errors(parse_strategy(spec)))


@pytest.mark.parametrize(
    "spec",
    [
        {"synchronization": {"method": "gossip", "everySteps": 9, "globalSyncEverySteps": 10}},
        {"synchronization": {"method": "modelAveraging", "everySteps": 100}},
        {"parallelism": {"pipeline": {"stages": 1}}},
        {"parallelism": {"pipeline": {"stages": 2, "schedule": "zeroBubble", "microbatches": 4}}},
    ],
)
def test_borderline_strategy_is_accepted(spec: dict[str, Any]) -> None:
    assert validation_errors(spec) == combinations.validation_errors(parse_strategy(spec)) == []


HALF = {"method": "bf16", "errorFeedback": False}
SERVERS = {"synchronization": {"method": "parameterServer", "servers": 4}}


@pytest.mark.parametrize(
    ("strategy", "workers", "processes", "reason"),
    [
        (SERVERS, 3, 1, "servers is larger than the world size"),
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
def test_api_server_and_ranks_agree_on_world_size_errors(
    strategy: dict[str, Any], workers: int, processes: int, reason: str | None
) -> None:
    job = {"image": "x", "entrypoint": "a:b", "workers": workers, "processesPerWorker": processes, "strategy": strategy}
    errors = spec_errors(job)
    assert len(errors) == (reason is not None) and all(str(reason) in message for message in errors)
    rank_errors = combinations.world_size_errors(parse_strategy(strategy), workers * processes)
    assert len(errors) == len(rank_errors)
    assert all(message.startswith(f"strategy.{error} (") for message, error in zip(errors, rank_errors, strict=True))


def test_hybrid_pipeline_needs_stages_to_divide_workers() -> None:
    strategy = {"parallelism": {"shard": "hybrid", "pipeline": {"stages": 2}}}
    (error,) = spec_errors(
        {"image": "x", "entrypoint": "a:b", "workers": 3, "processesPerWorker": 2, "strategy": strategy}
    )
    assert "pipeline.stages must divide workers" in error


def test_elastic_job_limits_servers_by_max_workers() -> None:
    job = {"image": "x", "entrypoint": "a:b", "workers": 2, "strategy": SERVERS}
    assert spec_errors({**job, "elastic": {"minWorkers": 1, "maxWorkers": 4}}) == []
    assert len(spec_errors({**job, "elastic": {"minWorkers": 1, "maxWorkers": 3}})) == 1


def spec_errors(spec: dict[str, Any]) -> list[str]:
    """Return the API server's errors for a whole spec, after filling in the schema's defaults."""
    results: list[str] = []
    collect_rule_errors(
        spec_node(), DistTrainJobSpec.model_validate(spec).model_dump(by_alias=True, exclude_none=True), results
    )
    return results


DOCS = Path(__file__).parents[3] / "docs" / "training" / "parallelism.md"
YES, NO = "✓", "—"
UNRESTRICTED = ("bf16", "activationCheckpointing", "maxGradNorm")
"""The options that have no column, because the page says that they work with every row."""


def with_method(method: str) -> dict[str, Any]:
    return {"strategy": {"synchronization": {"method": method}}}


FEATURES: dict[str, list[dict[str, Any]]] = {
    "allReduce": [with_method("allReduce")],
    "parameterServer": [with_method("parameterServer")],
    **{method: [with_method(method)] for method in ("modelAveraging", "diLoCo", "roundRobin", "asyncRing", "gossip")},
    "compression": [{"strategy": {"compression": {"method": m}}} for m in ("powerSGD", "topK")],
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


def merge(one: dict[str, Any], other: dict[str, Any]) -> dict[str, Any]:
    both = {k: merge(v, other[k]) for k, v in one.items() if isinstance(v, dict) and isinstance(other.get(k), dict)}
    return {**one, **other, **both}


SAME_FIELD = ({"privacy", "privacy of workers"}, {"compression", "compression to 16 bits"}, {"shard", "shard: hybrid"})
"""Pairs that cannot be combined because they are values of the same field."""
REASONS = {conflict.reason for conflict in combinations.CONFLICTS}


def get_table_mark(row: str, column: str) -> str:
    """Return the table's mark for two options in a job of four workers, and check that the ranks agree."""
    if {row, column} in SAME_FIELD:
        return NO
    job = {
        "image": "x",
        "entrypoint": "a:b",
        "workers": 4,
        "processesPerWorker": 1,
        "checkpoint": {"volume": {"size": "1Gi"}},
    }
    if "privacy of workers" in (row, column):  # Worker-level privacy is invalid with the default method.
        job = merge(job, with_method("modelAveraging"))
    results = set()
    for one, other in product(FEATURES[row], FEATURES[column]):
        spec = merge(merge(job, one), other)
        errors = spec_errors(spec)
        rank_errors = combinations.validation_errors(parse_strategy(spec.get("strategy", {})))
        assert set(rank_errors) == REASONS.intersection(errors), "ranks differ"
        results.add(NO if errors else YES)
    (same,) = results
    return same


def read_docs_table() -> dict[str, dict[str, str]]:
    """Return the marks of the documentation's table by row and column."""
    lines = DOCS.read_text().split("## Supported combinations")[1].split("\n## ")[0].strip().splitlines()
    rows = [[c.strip().replace("`", "") for c in line.strip("|").split("|")] for line in lines if line.startswith("|")]
    (_, *columns), _, *body = rows
    unrestricted = dict.fromkeys(UNRESTRICTED, YES)
    return {
        name: dict(zip(columns, marks, strict=True)) | unrestricted
        for names, *marks in body
        for name in names.split(", ")
    }


def test_documented_combinations_match_api_server() -> None:
    documented = read_docs_table()
    assert set(documented) | set(next(iter(documented.values()))) == set(FEATURES), (
        "something is in no row and no column"
    )
    for row, marks in documented.items():
        assert {c: mark for c, mark in marks.items() if mark} == {
            c: get_table_mark(row, c) for c in marks if c != row
        }, row
