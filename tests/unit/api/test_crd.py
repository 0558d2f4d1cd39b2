"""Tests for the generated CRD: its schema and its CEL validation rules."""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest
import yaml
from cel import evaluate
from pydantic import Field

from disttrain_api import crd, schema

CRDS = Path(__file__).parents[3] / "crds" / "disttrain.dev_disttrainjobs.yaml"


def walk(node: dict, path: str = "") -> Iterator[tuple[str, dict]]:
    yield path, node
    for name, child in node.get("properties", {}).items():
        yield from walk(child, f"{path}.{name}")
    for key in ("items", "additionalProperties"):
        if isinstance(node.get(key), dict):
            yield from walk(node[key], f"{path}[]")


@cache
def root() -> dict:
    return crd.crd()["spec"]["versions"][0]["schema"]["openAPIV3Schema"]


def test_crd_file_is_up_to_date() -> None:
    assert CRDS.read_text() == crd.crd_yaml(), "run `make crd` and commit the difference"
    for kind in ("TrainRuntime", "ClusterTrainRuntime"):
        assert CRDS.with_name(f"disttrain.dev_{kind.lower()}s.yaml").read_text() == crd.crd_yaml(kind)


def test_every_field_has_description() -> None:
    silent = [p for p, n in walk(root()) if not n.get("description") and "[]" not in p.rsplit(".", 1)[-1]]
    assert set(silent) <= {".apiVersion", ".kind", ".metadata"}


def test_schema_is_structural() -> None:
    for path, node in walk(root()):
        assert not {"$ref", "$defs", "oneOf", "nullable", "title", "const"} & node.keys(), path
        assert "anyOf" not in node or node.get("x-kubernetes-int-or-string"), path
        assert not [k for k in node if k.startswith("x-disttrain")], path


def test_spec_lists_and_strings_are_bounded() -> None:
    spec = root()["properties"]["spec"]
    for path, node in walk(spec):
        if node.get("type") == "array":
            assert "maxItems" in node, path
        if node.get("type") == "string" and "enum" not in node and path != ".template.metadata.annotations[]":
            assert "maxLength" in node, path


@pytest.mark.parametrize(
    ("old", "new", "allowed"),
    [
        ({"workers": 3}, {"workers": 4}, False),
        ({"workers": 3}, {"workers": 3}, True),
        ({"workers": 3, "suspend": True}, {"workers": 4}, True),
        ({"workers": 3}, {"workers": 4, "elastic": {"minWorkers": 2, "maxWorkers": 4}}, True),
        ({"workers": 4, "elastic": {"minWorkers": 2, "maxWorkers": 4}}, {"workers": 3}, False),
    ],
)
def test_workers_is_mutable_only_when_elastic_or_suspended(old: dict, new: dict, allowed: bool) -> None:
    rules = root()["properties"]["spec"][schema.RULES]
    (rule,) = [r for r in rules if r.get("fieldPath") == ".workers"]
    assert evaluate(rule["rule"], {"self": new, "oldSelf": {"suspend": False} | old}) is allowed


@pytest.mark.parametrize(
    ("url", "allowed"),
    [
        ("s3://bucket/prefix", True),
        ("abfs://box@account.dfs.core.windows.net/x", True),
        ("file:///mnt/nfs", True),
        ("reference://x", False),
        ("simplecache::s3://bucket", False),
        ("s3://key:secret@bucket", False),
        ("s3://bucket/$(id)", False),
        ("bucket", False),
    ],
)
def test_remote_url_pattern(url: str, allowed: bool) -> None:
    remote = root()["properties"]["spec"]["properties"]["checkpoint"]["properties"]["remote"]
    assert bool(re.search(remote["pattern"], url)) is allowed


@pytest.mark.parametrize(("workers", "allowed"), [(1, False), (2, True), (4, True), (5, False)])
def test_workers_within_elastic_bounds(workers: int, allowed: bool) -> None:
    (rule,) = [r for r in root()["properties"]["spec"][schema.RULES] if "minWorkers" in r["rule"]]
    spec = {"workers": workers, "elastic": {"minWorkers": 2, "maxWorkers": 4}}
    assert evaluate(rule["rule"], {"self": spec}) is allowed


PRIVACY = {"unit": "sample", "noiseMultiplier": 1.0, "maxGradNorm": 1.0, "delta": 1e-5}
"""Includes the default unit, which the API server applies before it evaluates the rules."""


@pytest.mark.parametrize(
    ("strategy", "because"),
    [
        ({}, None),
        ({"synchronization": {"method": "allReduce"}, "precision": "fp32", "accumulate": 2}, None),
        ({"synchronization": {"method": "gossip"}}, "the step must be reproducible"),
        ({"synchronization": {"method": "parameterServer", "maxStaleness": 0}}, None),
        ({"synchronization": {"method": "parameterServer", "maxStaleness": 1}}, "its result depends on timing"),
        ({"synchronization": {"method": "modelAveraging"}, "precision": "bf16"}, None),
        ({"compression": {"method": "topK"}}, "privacy cannot be combined with compression"),
        ({"parallelism": {"tensor": 1, "shard": "none", "pipeline": {"stages": 1}}}, None),
        ({"parallelism": {"tensor": 2}}, "use privacy.unit worker"),
        ({"parallelism": {"shard": "full"}}, "use privacy.unit worker"),
        ({"parallelism": {"pipeline": {"stages": 2}}}, "use privacy.unit worker"),
        ({"parallelism": {"shard": "hybrid"}, "synchronization": {"method": "modelAveraging"}}, "Remove parallelism"),
        ({"precision": "fp16"}, "depends on the data"),
        ({"maxGradNorm": 1.0, "activationCheckpointing": True}, None),
        ({"synchronization": {"staticGraph": True}}, "only after clipping and noise"),
    ],
)
def test_sample_privacy_combinations(strategy: dict, because: str | None) -> None:
    found = root()["properties"]["spec"]["properties"]["strategy"][schema.RULES]
    broken = [r["message"] for r in found if not evaluate(r["rule"], {"self": {"privacy": PRIVACY, **strategy}})]
    privacy_errors = [message for message in broken if "privacy" in message]
    assert (because is None and not privacy_errors) or any(because in message for message in privacy_errors)


@pytest.mark.parametrize(
    ("strategy", "because"),
    [
        ({"synchronization": {"method": "diLoCo"}}, None),
        ({"synchronization": {"method": "modelAveraging", "synchronousSteps": 3}, "accumulate": 2}, None),
        ({"synchronization": {"method": "diLoCo", "fragments": 1}, "precision": "bf16", "maxGradNorm": 1.0}, None),
        ({}, "after local steps"),
        ({"synchronization": {}}, "after local steps"),
        ({"synchronization": {"method": "parameterServer"}}, "after local steps"),
        ({"synchronization": {"method": "gossip"}}, "before any noise is added"),
        ({"synchronization": {"method": "asyncRing"}}, "depend on timing"),
        ({"synchronization": {"method": "roundRobin"}}, "since its last turn"),
        ({"synchronization": {"method": "diLoCo", "fragments": 2}}, "Remove fragments"),
        ({"synchronization": {"method": "diLoCo"}, "precision": "fp16"}, "Use fp32 or bf16"),
        ({"synchronization": {"method": "diLoCo"}, "parallelism": {"shard": "hybrid"}}, None),
        ({"synchronization": {"method": "diLoCo"}, "parallelism": {"shard": "full"}}, "Use shard: hybrid"),
    ],
)
def test_worker_privacy_combinations(strategy: dict, because: str | None) -> None:
    found = root()["properties"]["spec"]["properties"]["strategy"][schema.RULES]
    full_strategy = {"privacy": {**PRIVACY, "unit": "worker"}, **strategy}
    broken = [r["message"] for r in found if not evaluate(r["rule"], {"self": full_strategy})]
    assert broken == [] if because is None else any(because in message for message in broken)


@pytest.mark.parametrize(
    ("unit", "rest", "because"),
    [
        ("worker", {"processesPerWorker": 1}, None),
        ("sample", {"processesPerWorker": 4, "elastic": {}}, None),
        ("worker", {"processesPerWorker": 2}, "a worker cannot hold several"),
        ("worker", {"processesPerWorker": "auto"}, "a worker cannot hold several"),
        ("worker", {}, "a worker cannot hold several"),
        ("worker", {"processesPerWorker": 1, "elastic": {}}, "Remove spec.elastic"),
    ],
)
def test_worker_privacy_requires_one_fixed_replica_per_worker(unit: str, rest: dict, because: str | None) -> None:
    rules = [r for r in root()["properties"]["spec"][schema.RULES] if "strategy.privacy.unit" in r["rule"]]
    rules = [r for r in rules if "oldSelf" not in r["rule"]]
    assert len(rules) == 2
    strategy = {"privacy": {**PRIVACY, "unit": unit}}
    broken = [r["message"] for r in rules if not evaluate(r["rule"], {"self": {"strategy": strategy, **rest}})]
    assert broken == [] if because is None else [m for m in broken if because in m] == broken


GPU = "nvidia__dot__com__slash__gpu"
"""The name under which the API server presents nvidia.com/gpu to a rule."""
GPUS = {"resources": {"limits": {"cpu": "4", GPU: 2}}}


@pytest.mark.parametrize(
    ("rest", "allowed"),
    [
        ({"processesPerWorker": 2}, True),
        ({"processesPerWorker": 1}, False),
        ({"processesPerWorker": 1, **GPUS}, False),
        ({"processesPerWorker": "auto"}, False),
        ({"processesPerWorker": "auto", **GPUS}, True),
        ({"processesPerWorker": "auto", "resources": {"limits": {GPU: "8"}}}, True),
        ({"processesPerWorker": "auto", "resources": {"limits": {GPU: "1"}}}, False),
        ({"processesPerWorker": "auto", "resources": {"requests": {"cpu": "4"}}}, False),
        ({}, False),
    ],
)
def test_hybrid_shard_requires_several_ranks_per_worker(rest: dict, allowed: bool) -> None:
    (rule,) = [r for r in root()["properties"]["spec"][schema.RULES] if "shard: hybrid shards" in r["message"]]
    spec = {"strategy": {"parallelism": {"tensor": 1, "shard": "hybrid"}}, **rest}
    assert evaluate(rule["rule"], {"self": spec}) is allowed
    for shard in ("full", "none"):
        spec["strategy"]["parallelism"]["shard"] = shard
        assert evaluate(rule["rule"], {"self": spec}) is True


@pytest.mark.parametrize(("tensor", "allowed"), [(1, True), (2, True), (4, False)])
def test_hybrid_shard_requires_more_ranks_than_tensor(tensor: int, allowed: bool) -> None:
    (rule,) = [r for r in root()["properties"]["spec"][schema.RULES] if "shard: hybrid shards" in r["message"]]
    spec = {"strategy": {"parallelism": {"tensor": tensor, "shard": "hybrid"}}, "processesPerWorker": 4}
    assert evaluate(rule["rule"], {"self": spec}) is allowed


@pytest.mark.parametrize(
    ("parallelism", "rest", "allowed"),
    [
        ({"tensor": 2}, {"processesPerWorker": 2}, True),
        ({"tensor": 2}, {"processesPerWorker": 1}, False),
        ({"tensor": 2}, {"processesPerWorker": "auto"}, False),
        ({"tensor": 2}, {}, False),
        ({"tensor": 3}, {"resources": {"requests": {"cpu": "4"}}}, True),
        ({"tensor": 2}, GPUS, True),
        ({"tensor": 2, "pipeline": {"stages": 2}}, GPUS, False),
        ({"tensor": 2, "pipeline": {"stages": 3}}, GPUS, True),
        ({"tensor": 1, "pipeline": {"stages": 4}}, {"resources": {"limits": {GPU: "8"}}}, True),
        ({"tensor": 1, "pipeline": {"stages": 2}}, {"resources": {"limits": {GPU: "0"}}}, False),
        ({"tensor": 1}, {}, True),
        ({"tensor": 2}, {"resources": {"limits": {"amd__dot__com__slash__gpu": 2}}}, True),
        ({"tensor": 2}, {"template": {}}, True),
    ],
)
def test_model_parallel_size_divides_ranks(parallelism: dict, rest: dict, allowed: bool) -> None:
    """With processesPerWorker: auto, the number of ranks follows from the GPU limit."""
    (rule,) = [r for r in root()["properties"]["spec"][schema.RULES] if "the number of ranks" in r["message"]]
    assert evaluate(rule["rule"], {"self": {"workers": 3, "strategy": {"parallelism": parallelism}, **rest}}) is allowed


@pytest.mark.parametrize(
    ("schedule", "stages", "microbatches", "allowed"),
    [
        ("1f1b", 3, 2, False),
        ("1f1b", 3, 3, True),
        ("gpipe", 3, 1, True),
        ("zeroBubble", 3, 1, True),
        ("interleaved1f1b", 3, 2, True),
        ("interleaved1f1b", 3, 7, False),
        ("interleaved1f1b", 3, 8, True),
    ],
)
def test_schedule_constrains_microbatches(schedule: str, stages: int, microbatches: int, allowed: bool) -> None:
    """The rules must match the checks that the pipeline schedules make at run time."""
    node = root()["properties"]["spec"]["properties"]["strategy"]["properties"]["parallelism"]["properties"]["pipeline"]
    pipeline = {"stages": stages, "schedule": schedule, "microbatches": microbatches}
    assert all(evaluate(r["rule"], {"self": pipeline}) for r in node[schema.RULES]) is allowed
    del pipeline["microbatches"]
    assert all(evaluate(r["rule"], {"self": pipeline}) for r in node[schema.RULES])


@pytest.mark.parametrize(
    ("parallelism", "allowed"),
    [
        ({"tensor": 2, "sequence": True}, True),
        ({"tensor": 1, "sequence": False}, True),
        ({"sequence": True}, False),
        ({"tensor": 1, "sequence": True}, False),
    ],
)
def test_sequence_requires_tensor_parallelism(parallelism: dict, allowed: bool) -> None:
    strategy = root()["properties"]["spec"]["properties"]["strategy"]
    (rule,) = [r for r in strategy[schema.RULES] if "parallelism.sequence divides" in r["message"]]
    assert evaluate(rule["rule"], {"self": {"parallelism": parallelism}}) is allowed


@pytest.mark.parametrize(
    ("rest", "allowed"),
    [
        ({"entrypoint": "a:b", "checkpoint": {}}, True),
        ({"entrypoint": "a:b"}, False),
        ({"command": ["x"], "checkpoint": {}}, False),
    ],
)
def test_privacy_requires_entrypoint_and_checkpoint(rest: dict, allowed: bool) -> None:
    (rule,) = [r for r in root()["properties"]["spec"][schema.RULES] if "strategy.privacy needs" in r["message"]]
    assert evaluate(rule["rule"], {"self": {"strategy": {"privacy": PRIVACY}, **rest}}) is allowed


@pytest.mark.parametrize(
    ("strategy", "checkpoint", "allowed"),
    [
        ({"privacy": PRIVACY}, {"remote": "s3://b"}, False),
        ({"privacy": {**PRIVACY, "unit": "worker"}}, {"remote": "s3://b"}, False),
        ({"privacy": PRIVACY}, {"volume": {"size": "1Gi"}}, True),
        ({"accumulate": 2}, {"remote": "s3://b"}, True),
    ],
)
def test_privacy_excludes_remote_storage(strategy: dict, checkpoint: dict, allowed: bool) -> None:
    """A remote checkpoint is useless without the noise seed, which never leaves the volume."""
    (rule,) = [r for r in root()["properties"]["spec"][schema.RULES] if "remote cannot be combined" in r["message"]]
    assert evaluate(rule["rule"], {"self": {"strategy": strategy, "checkpoint": checkpoint}}) is allowed


@pytest.mark.parametrize(
    ("evaluation", "allowed"),
    [
        ({"everySteps": 5, "mode": "min"}, True),
        ({"everySteps": 5, "metric": "accuracy", "mode": "max", "earlyStop": {"patience": 2}}, True),
        ({"metric": "accuracy", "mode": "max", "earlyStop": {"patience": 2}}, False),
        ({"everySteps": 5, "mode": "min", "earlyStop": {"patience": 2}}, False),
        ({"everySteps": 5, "mode": "max"}, False),
    ],
)
def test_early_stop_requires_metric_and_interval(evaluation: dict, allowed: bool) -> None:
    found = root()["properties"]["spec"]["properties"]["evaluation"][schema.RULES]
    assert all(evaluate(r["rule"], {"self": evaluation}) for r in found) is allowed


def test_printer_columns() -> None:
    columns = crd.crd()["spec"]["versions"][0]["additionalPrinterColumns"]
    assert [c["name"] for c in columns if not c.get("priority")] == [
        "State",
        "Workers",
        "Step",
        "Loss",
        "Recoveries",
        "Age",
        "Problems",
    ]


def test_conditions_are_keyed_by_type() -> None:
    conditions = root()["properties"]["status"]["properties"]["conditions"]
    assert (conditions["x-kubernetes-list-type"], conditions["x-kubernetes-list-map-keys"]) == ("map", ["type"])


def test_unsupported_union_raises_schema_error() -> None:
    class Bad(schema.ApiModel):
        either: list[str] | dict[str, str] = Field(description="no")

    with pytest.raises(crd.SchemaError, match="cannot express"):
        crd.structural(Bad)


def test_crd_file_is_valid_yaml() -> None:
    assert yaml.safe_load(CRDS.read_text())["metadata"]["name"] == "disttrainjobs.disttrain.dev"


def test_no_defaults_inside_spec_lists() -> None:
    """Argo CD reports a default inside a list as a permanent difference."""
    inside = [path for path, node in walk(root()) if "default" in node and "[]" in path and path.startswith(".spec")]
    assert inside == []
