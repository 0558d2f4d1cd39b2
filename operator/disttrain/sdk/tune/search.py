"""The file of `disttrain tune`: what to look for, and where."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Literal

import yaml
from pydantic import Field, ValidationError, field_validator, model_validator

from disttrain.api.schema import ApiModel
from disttrain.sdk.check import check
from disttrain.sdk.documents import load_all
from disttrain.sdk.errors import BadInput
from disttrain_contract import labels
from disttrain_contract.env import ResumePolicy

STUDY = f"{labels.GROUP}/study"
"""Label: which search a job belongs to."""
TRIAL = f"{labels.GROUP}/trial"
"""Label: which trial of it a job is."""
STUDY_ID = f"{labels.GROUP}/study-id"
"""Annotation: two searches of the same name are told apart by it."""

Value = int | float | str | bool
Argument = Annotated[str, Field(pattern=r"^[A-Za-z][\w-]*$", max_length=64)]


class Range(ApiModel):
    """Numbers between two bounds, both of them possible. Whole numbers when both bounds are."""

    low: int | float
    high: int | float
    step: int | float | None = Field(None, gt=0)
    log: bool = False

    @model_validator(mode="after")
    def _sense(self) -> Range:
        if self.low >= self.high:
            raise ValueError("low must be less than high")
        if self.log and self.low <= 0:
            raise ValueError("on a logarithmic scale low must be greater than 0")
        if self.log and self.step is not None:
            raise ValueError("log and step exclude each other")
        return self

    @property
    def whole(self) -> bool:
        """Only whole numbers."""
        return isinstance(self.low, int) and isinstance(self.high, int) and isinstance(self.step, int | None)


class Choices(ApiModel):
    """One of several values."""

    choices: list[Value] = Field(min_length=1)


class Prune(ApiModel):
    """Give up a trial that is worse than the median of the others at the same step."""

    startup_trials: int = Field(4, ge=0, description="Not before so many have ended.")
    warmup_steps: int = Field(0, ge=0, description="Not before this step.")


class Search(ApiModel):
    """One search."""

    name: Annotated[str, Field(pattern=r"^[a-z]([-a-z0-9]*[a-z0-9])?$", max_length=44)]
    """Trials are jobs of this name and a number."""
    metric: Annotated[str, Field(min_length=1, max_length=64)]
    mode: Literal["min", "max"]
    trials: int = Field(ge=1, le=100_000)
    parallel: int = Field(1, ge=1, le=1000)
    seed: int = Field(0, ge=0)
    parameters: dict[Argument, Range | Choices] = Field(min_length=1)
    """They become arguments of the job: `--name=value`."""
    prune: Prune | None = None
    job: dict[str, Any]
    """What all trials have alike."""

    @field_validator("job")
    @classmethod
    def _can_be_tried(cls, job: dict[str, Any]) -> dict[str, Any]:
        spec = job.get("spec") or {}
        if not isinstance(spec, dict):
            raise ValueError("spec must be a map, as in a job file")
        if spec.get("ttlSecondsAfterFinished") is not None:
            raise ValueError(
                "spec.ttlSecondsAfterFinished deletes a trial with its result, perhaps before the tuner has seen it: leave it out"
            )
        if spec.get("command"):
            raise ValueError(
                "a search compares a metric, and of a job with a command nobody knows any: write it as a task (spec.entrypoint)"
            )
        if isinstance(spec.get("checkpoint"), dict) and spec["checkpoint"].get("resume") == ResumePolicy.ALWAYS:
            raise ValueError(
                "with spec.checkpoint.resume: Always a trial could report the result of an earlier search's trial: remove the field"
            )
        if (spec.get("strategy") or {}).get("privacy") is not None:
            raise ValueError(
                "spec.strategy.privacy bounds what one job tells about its records; all trials of a search, those given up too, "
                "tell more together, and no status adds that up: search without it on data that may be known, then train once with it"
            )
        return job

    @model_validator(mode="after")
    def _same_sense(self) -> Search:
        """The best evaluation of a job is by the job's own mode."""
        evaluation = (self.job.get("spec") or {}).get("evaluation") or {}
        if (
            isinstance(evaluation, dict)
            and evaluation.get("metric") == self.metric
            and (own := evaluation.get("mode") or "min") != self.mode
        ):
            raise ValueError(
                f"mode is {self.mode}, but spec.evaluation.mode of the job is {own}, by which it keeps its best {self.metric}: make them alike"
            )
        return self

    @property
    def every_steps(self) -> int | None:
        """How often a trial is evaluated while it trains."""
        evaluation = (self.job.get("spec") or {}).get("evaluation") or {}
        found = evaluation.get("everySteps")
        return found if isinstance(found, int) and found > 0 else None

    def job_name(self, number: int) -> str:
        """Of one trial: the same whoever asks, so that none is started twice."""
        return f"{self.name}-{number}"

    def manifest(self, number: int, parameters: Mapping[str, Value], study_id: str) -> dict[str, Any]:
        """The job of one trial."""
        spec, metadata = dict(self.job.get("spec") or {}), dict(self.job.get("metadata") or {})
        arguments = [f"--{name}={_text(value)}" for name, value in parameters.items()]
        metadata["name"] = self.job_name(number)
        metadata["labels"] = {**(metadata.get("labels") or {}), STUDY: self.name, TRIAL: str(number)}
        metadata["annotations"] = {**(metadata.get("annotations") or {}), STUDY_ID: study_id}
        spec["args"] = [*(spec.get("args") or []), *arguments]
        if isinstance(checkpoint := spec.get("checkpoint"), dict) and not checkpoint.get("resume"):
            # An earlier search of the same name may have left checkpoints under this trial's name.
            spec["checkpoint"] = checkpoint | {"resume": ResumePolicy.NEVER.value}
        return {"apiVersion": labels.API_VERSION, "kind": labels.KIND, **self.job, "metadata": metadata, "spec": spec}


def read(path: str | Path) -> Search:
    """Raises BadInput with every mistake. `job` is a job, or the path of a job file beside this one."""
    from disttrain.sdk import manifest

    try:
        raw = next(iter(load_all(Path(path).read_text(encoding="utf-8"))), None)
    except (OSError, yaml.YAMLError) as error:
        raise BadInput(f"{path} cannot be read: {error}") from error
    if not isinstance(raw, dict):
        raise BadInput(f"{path} is not a search: it must have name, metric, mode, trials, parameters and job")
    if isinstance(raw.get("job"), str):
        raw = raw | {"job": manifest.read(str(Path(path).parent / raw["job"]))}
    try:
        found = Search.model_validate(raw)
    except ValidationError as error:
        raise BadInput(f"{path}: " + "; ".join(map(_sentence, error.errors()))) from None
    tried = found.manifest(0, {}, "") if _has_words(found.job) else found.job | {"metadata": {"name": found.name}}
    if wrong := check({"apiVersion": labels.API_VERSION, "kind": labels.KIND, **tried}):
        raise BadInput(f"{path}: the job would be refused: " + "; ".join(f"{e.field}: {e.message}" for e in wrong))
    if found.prune is not None and found.every_steps is None:
        raise BadInput(
            f"{path}: prune looks at evaluations while a trial trains, and there are none",
            hint="set spec.evaluation.everySteps in the job",
        )
    return found


def _has_words(job: Mapping[str, Any]) -> bool:
    """Whether arguments can be added to its own."""
    return isinstance((job.get("spec") or {}).get("args") or [], list)


def _text(value: Value) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def _sentence(error: Mapping[str, Any]) -> str:
    place = ".".join(str(part) for part in error["loc"] if part not in ("Range", "Choices"))
    return f"{place}: {error['msg']}"
