"""The search file of `disttrain tune`: its schema, its validation and the job manifest of each trial."""

from __future__ import annotations

import copy
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import Discriminator, Field, PrivateAttr, Tag, ValidationError, field_validator, model_validator

from disttrain.sdk.check import check
from disttrain.sdk.documents import load_all
from disttrain.sdk.errors import BadInput
from disttrain.sdk.field_errors import describe_errors
from disttrain.sdk.run.options import fill_cluster_fields
from disttrain.sdk.user_files import read_bytes
from disttrain_api.schema import ApiModel
from disttrain_contract import labels
from disttrain_contract.env import ResumePolicy

STUDY = f"{labels.GROUP}/study"
"""Label with the name of the search that a job belongs to."""
TRIAL = f"{labels.GROUP}/trial"
"""Label with the job's trial number."""
STUDY_ID = f"{labels.GROUP}/study-id"
"""Annotation that distinguishes two searches with the same name."""
_SHELL = re.compile(r"(/\S*/)?(ba|da|a|z|k)?sh")
_TEXT_OPTION = re.compile(r"-[a-z]*c[a-z]*")
_ALL_ARGUMENTS = re.compile(r"\$\{?[@*]")

Value = int | float | str | bool
Argument = Annotated[str, Field(pattern=r"^[A-Za-z][\w-]*$", max_length=64)]


class Range(ApiModel):
    """A numeric parameter with inclusive bounds. It is an integer if the bounds and the step are."""

    low: int | float
    high: int | float
    step: int | float | None = Field(None, gt=0)
    log: bool = False

    @model_validator(mode="after")
    def _check_bounds(self) -> Range:
        if not all(abs(number) < 1e300 for number in (self.low, self.high, self.step or 0)):
            raise ValueError("low, high and step must be finite")
        if self.low >= self.high:
            raise ValueError("low must be less than high")
        if self.log and self.low <= 0:
            raise ValueError("on a logarithmic scale low must be greater than 0")
        if self.log and self.step is not None:
            raise ValueError("log and step cannot be combined")
        return self

    @property
    def is_integer(self) -> bool:
        return isinstance(self.low, int) and isinstance(self.high, int) and isinstance(self.step, int | None)


class Choices(ApiModel):
    """A categorical parameter."""

    choices: list[Value] = Field(min_length=1)
    _texts: dict[Value, str] = PrivateAttr(default_factory=dict)

    def with_texts(self, texts: Sequence[str]) -> Choices:
        """Return the parameter with the text that was typed for each choice, such as `1.10` for 1.1.

        A study stores the values, and continues only with equal ones. They therefore give way to the texts only if two
        different texts have the same value.
        """
        if len(set(self.choices)) < len(set(texts)):
            return Choices(choices=list(texts))
        result = Choices(choices=self.choices)
        result._texts = dict(zip(self.choices, texts, strict=True))
        return result

    def get_text(self, value: Value) -> str:
        """Return the text of a choice."""
        return self._texts.get(value, _format_argument(value))


def _classify_parameter(parameter: object) -> str:
    """Choose the model of a parameter first, so that a mistake is not reported once for each model."""
    if isinstance(parameter, Choices) or (isinstance(parameter, Mapping) and not parameter.keys() & {"low", "high"}):
        return "Choices"
    return "Range"


Parameter = Annotated[
    Annotated[Range, Tag("Range")] | Annotated[Choices, Tag("Choices")], Discriminator(_classify_parameter)
]


class Prune(ApiModel):
    """Stops trials that are worse than the median of the completed trials at the same step."""

    startup_trials: int = Field(4, ge=0, description="Trials that must complete before pruning starts.")
    warmup_steps: int = Field(0, ge=0, description="The first step at which a trial may be pruned.")


class Search(ApiModel):
    """A hyperparameter search, as described by a search file."""

    name: Annotated[str, Field(pattern=r"^[a-z]([-a-z0-9]*[a-z0-9])?$", max_length=44)]
    """The jobs of the trials are named NAME-NUMBER."""
    metric: Annotated[str, Field(min_length=1, max_length=64)]
    mode: Literal["min", "max"]
    trials: int = Field(ge=1, le=100_000)
    parallel: int = Field(1, ge=1, le=1000)
    seed: int = Field(0, ge=0, le=2**32 - 1)
    parameters: dict[Argument, Parameter] = Field(min_length=1)
    """Each parameter is appended to the job's arguments as `--name=value`."""
    prune: Prune | None = None
    job: dict[str, Any]
    """The job manifest from which all trials are derived."""

    @field_validator("job")
    @classmethod
    def _check_job(cls, job: dict[str, Any]) -> dict[str, Any]:
        spec = job.get("spec") or {}
        if not isinstance(spec, dict):
            raise ValueError("spec must be a map, as in a job file")
        metadata = job.get("metadata") or {}
        if not isinstance(metadata, dict):
            raise ValueError("metadata must be a map, as in a job file")
        for parent, name in ((metadata, "labels"), (metadata, "annotations"), (spec, "strategy"), (spec, "evaluation")):
            if not isinstance(parent.get(name) or {}, dict):
                raise ValueError(f"{name} must be a map, as in a job file")
        if spec.get("ttlSecondsAfterFinished") is not None:
            raise ValueError(
                "spec.ttlSecondsAfterFinished could delete a trial before the tuner reads its result; remove the field"
            )
        if _drops_arguments(spec):
            raise ValueError(
                "the parameters are appended to the command, but its shell would not pass them on, so all trials would "
                """be equal; write it as [sh, -c, 'python train.py "$@"', sh], or without a shell"""
            )
        if isinstance(spec.get("checkpoint"), dict) and spec["checkpoint"].get("resume") == ResumePolicy.ALWAYS:
            raise ValueError(
                "with spec.checkpoint.resume: Always a trial could report the result of an earlier search's "
                "trial: remove the field"
            )
        if (spec.get("strategy") or {}).get("privacy") is not None:
            raise ValueError(
                "spec.strategy.privacy bounds the privacy loss of one job, but the losses of all trials, "
                "including pruned ones, "
                "add up and are not accounted for; search on public data without it, then train once with it"
            )
        return job

    @model_validator(mode="after")
    def _check_modes_match(self) -> Search:
        """Reject opposite modes, because the job selects its best evaluation by its own mode."""
        evaluation = (self.job.get("spec") or {}).get("evaluation") or {}
        if (
            isinstance(evaluation, dict)
            and evaluation.get("metric") == self.metric
            and (job_mode := evaluation.get("mode") or "min") != self.mode
        ):
            raise ValueError(
                f"mode is {self.mode}, but spec.evaluation.mode of the job is {job_mode}, "
                f"which selects its best {self.metric}; use the same mode in both"
            )
        return self

    @property
    def every_steps(self) -> int | None:
        """The job's evaluation interval in steps, or None if it is evaluated only at the end."""
        evaluation = (self.job.get("spec") or {}).get("evaluation") or {}
        result = evaluation.get("everySteps")
        return result if isinstance(result, int) and result > 0 else None

    def format_value(self, name: str, value: Value) -> str:
        """Return the value of a parameter as a trial receives it. A choice has the text that was typed."""
        if isinstance(parameter := self.parameters.get(name), Choices):
            return parameter.get_text(value)
        return _format_argument(value)

    def describe_value(self, name: str, value: Value) -> str:
        """Return the value of a parameter for display, where a number from a range is rounded."""
        if isinstance(value, float) and not isinstance(self.parameters.get(name), Choices):
            return f"{value:.4g}"
        return self.format_value(name, value)

    def job_name(self, number: int) -> str:
        """Return the name of a trial's job. It is deterministic, so a trial cannot be started twice."""
        return f"{self.name}-{number}"

    def manifest(self, number: int, parameters: Mapping[str, Value], study_id: str) -> dict[str, Any]:
        """Return the job manifest of one trial."""
        spec = dict(self.job.get("spec") or {})
        metadata = dict(self.job.get("metadata") or {})
        arguments = [f"--{name}={self.format_value(name, value)}" for name, value in parameters.items()]
        metadata["name"] = self.job_name(number)
        metadata["labels"] = {**(metadata.get("labels") or {}), STUDY: self.name, TRIAL: str(number)}
        metadata["annotations"] = {**(metadata.get("annotations") or {}), STUDY_ID: study_id}
        metadata["annotations"][labels.MAIN_METRIC] = self.metric
        spec["args"] = [*(spec.get("args") or []), *arguments]
        if isinstance(checkpoint := spec.get("checkpoint"), dict) and not checkpoint.get("resume"):
            # An earlier search of the same name may have left checkpoints under this trial's name.
            spec["checkpoint"] = checkpoint | {"resume": ResumePolicy.NEVER.value}
        return {"apiVersion": labels.API_VERSION, "kind": labels.KIND, **self.job, "metadata": metadata, "spec": spec}


def read(path: str | Path, *, local: bool = False) -> Search:
    """Read and validate a search file. Its `job` is a manifest, or a path relative to the search file.

    Args:
        path: The search file, in YAML.
        local: Whether the trials run on this machine, where the job needs neither an image nor a volume.

    Raises:
        BadInput: If the file cannot be read or is invalid.
    """
    from disttrain.sdk import manifest

    data = read_bytes(Path(path))
    raw, *others = load_all(data, str(path)) or [None]
    if others:
        raise BadInput(f"{path} has {len(others) + 1} documents", hint="keep only the search, and put the job in job")
    if not isinstance(raw, dict):
        raise BadInput(f"{path} is not a search file: it must contain name, metric, mode, trials, parameters and job")
    if isinstance(raw.get("job"), str):
        raw = raw | {"job": manifest.read(str(Path(path).parent / raw["job"]))}
    elif "job" in raw:
        raw = raw | {"job": manifest.convert_whole_numbers(raw["job"])}
    result = _keep_texts(_validate(raw, path), load_all(data, str(path), as_text=True))
    sample_job = (
        result.manifest(0, {}, "") if _has_args_list(result.job) else result.job | {"metadata": {"name": result.name}}
    )
    if local:
        sample_job = copy.deepcopy(sample_job)
        fill_cluster_fields(sample_job.get("spec"))
    if field_errors := check({"apiVersion": labels.API_VERSION, "kind": labels.KIND, **sample_job}):
        raise BadInput(
            f"{path}: the job would be rejected: " + "; ".join(f"{e.field}: {e.message}" for e in field_errors)
        )
    if result.prune is not None and (result.job.get("spec") or {}).get("command"):
        raise BadInput(
            f"{path}: prune compares trials at the same step, but the steps of a script's evaluations are not known",
            hint="remove prune",
        )
    if result.prune is not None and result.every_steps is None:
        raise BadInput(
            f"{path}: prune needs evaluations during training, but the job has none",
            hint="set spec.evaluation.everySteps in the job",
        )
    return result


def _validate(raw: Mapping[str, Any], path: str | Path) -> Search:
    try:
        return Search.model_validate(raw)
    except ValidationError as invalid:
        errors = [{**error, "loc": _remove_tag(error["loc"])} for error in invalid.errors(include_url=False)]
        described = (f"{e.field}: {e.message}".removeprefix(": ") for e in describe_errors(errors))
        raise BadInput(f"{path}: " + "; ".join(described)) from None


def _remove_tag(location: tuple[int | str, ...]) -> tuple[int | str, ...]:
    if location[:1] == ("parameters",):
        return location[:2] + location[3:]
    return location


def _keep_texts(search: Search, documents: Sequence[Any]) -> Search:
    """Return the search with the text of each choice, given the documents of its file with all values as text."""
    typed = next(document for document in documents if isinstance(document, dict))["parameters"]
    parameters = dict(search.parameters)
    for name, parameter in search.parameters.items():
        if isinstance(parameter, Choices):
            parameters[name] = parameter.with_texts(typed[name]["choices"])
    return search.model_copy(update={"parameters": parameters})


def _drops_arguments(spec: Mapping[str, Any]) -> bool:
    """Return whether a command ends in `sh -c TEXT`, whose text ignores further arguments or gets the first as $0."""
    parts = spec.get("command"), spec.get("args")
    words = [str(word) for part in parts if isinstance(part, list) for word in part]
    shell = next((index for index, word in enumerate(words) if _SHELL.fullmatch(word)), None)
    if shell is None or not spec.get("command"):
        return False
    for index in range(shell + 1, len(words)):
        if _TEXT_OPTION.fullmatch(words[index]):
            text_and_name = words[index + 1 : index + 3]
            return len(text_and_name) < 2 or not _ALL_ARGUMENTS.search(text_and_name[0])
        if not words[index].startswith("-") and not words[index - 1].endswith("o"):  # A script, which gets them all.
            break
    return False


def _has_args_list(job: Mapping[str, Any]) -> bool:
    """Return whether `spec.args` is a list or is absent, so that parameters can be appended."""
    return isinstance((job.get("spec") or {}).get("args") or [], list)


def _format_argument(value: Value) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)
