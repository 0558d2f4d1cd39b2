"""The trials of a search, stored as an Optuna study in a journal file so that a restarted tuner can continue."""

from __future__ import annotations

import os
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from uuid import uuid4

import optuna
from optuna.distributions import BaseDistribution, CategoricalDistribution, FloatDistribution, IntDistribution
from optuna.samplers import TPESampler
from optuna.storages import JournalStorage
from optuna.storages.journal import JournalFileBackend
from optuna.trial import FrozenTrial, TrialState

from disttrain.sdk.errors import BadInput
from disttrain.sdk.locks import try_lock
from disttrain.sdk.tune.search import Choices, Range, Search, Value

SUBMITTED = "submitted"
REASON = "reason"
ID = "id"
LOCATION = "place"
OBJECTIVE = "measure"


@dataclass(frozen=True, slots=True)
class TrialRecord:
    """The recorded state of one trial.

    Attributes:
        number: Its position in the study, from 0.
        state: One of running, complete, pruned and failed.
        parameters: The value of each hyperparameter.
        value: The value of the metric, if there is one.
        step: The step of the latest recorded evaluation.
        submitted: Whether its job has been submitted.
        reason: The reason for a failure.
        values_by_step: The metric at each recorded evaluation.
    """

    number: int
    state: str
    parameters: Mapping[str, Value]
    value: float | None = None
    step: int | None = None
    submitted: bool = False
    reason: str = ""
    values_by_step: Mapping[int, float] = field(default_factory=dict)

    @property
    def running(self) -> bool:
        return self.state == "running"


_STATES = {
    TrialState.RUNNING: "running",
    TrialState.WAITING: "running",
    TrialState.COMPLETE: "complete",
    TrialState.PRUNED: "pruned",
    TrialState.FAIL: "failed",
}


class Trials:
    """An Optuna study in a file. A lock ensures that only one tuner has it open.

    Args:
        path: The file, which is created if it does not exist.
        search: The search whose trials it records.

    Raises:
        BadInput: If another tuner is using the file, or the study has another objective.
    """

    def __init__(self, path: Path, search: Search) -> None:
        optuna.logging.set_verbosity(optuna.logging.WARNING)
        self._search = search
        self._lock = _lock(path)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", optuna.exceptions.ExperimentalWarning)
            storage = JournalStorage(JournalFileBackend(str(path.absolute())))
            self._study = optuna.create_study(
                study_name=search.name,
                storage=storage,
                direction="maximize" if search.mode == "max" else "minimize",
                load_if_exists=True,
            )
            done = len(self._study.get_trials(deepcopy=False))
            # Vary the seed on each start. Otherwise a restarted tuner would repeat its first proposals.
            self._study.sampler = TPESampler(seed=(search.seed + done) % 2**32, constant_liar=True)
        self._check_same_objective()
        prune = search.prune
        self._study.pruner = (
            optuna.pruners.MedianPruner(n_startup_trials=prune.startup_trials, n_warmup_steps=prune.warmup_steps)
            if prune is not None
            else optuna.pruners.NopPruner()
        )
        if ID not in self._study.user_attrs:
            self._study.set_user_attr(ID, uuid4().hex)
        self.id: str = self._study.user_attrs[ID]
        """A unique ID that distinguishes this search from others with the same name."""

    def _check_same_objective(self) -> None:
        """Reject a changed metric or mode.

        Optuna keeps its initial direction, and different metrics are not comparable.
        """
        objective = f"{self._search.metric} {self._search.mode}"
        if (before := self._study.user_attrs.setdefault(OBJECTIVE, objective)) != objective:
            self.close()
            raise BadInput(
                f"the existing trials optimize {before}, but the search specifies {objective}",
                hint="give the search another name",
            )
        self._study.set_user_attr(OBJECTIVE, objective)

    @property
    def location(self) -> str | None:
        """The namespace and API server in which the trials' jobs run."""
        return self._study.user_attrs.get(LOCATION)

    def set_location(self, location: str) -> None:
        """Record where the trials' jobs run, given the `location` of the client."""
        if location != self.location:
            self._study.set_user_attr(LOCATION, location)

    def close(self) -> None:
        """Release the lock."""
        os.close(self._lock)

    def all(self) -> Sequence[TrialRecord]:
        """Return all trials, ordered by number."""
        return [_to_record(trial, self._search) for trial in self._study.get_trials(deepcopy=False)]

    def ask(self) -> TrialRecord:
        """Create a trial with newly sampled parameters. Raises BadInput if a parameter changed incompatibly."""
        space = {name: _distribution(parameter) for name, parameter in self._search.parameters.items()}
        try:
            trial = self._study.ask(space)
        except ValueError as error:  # Optuna has already created the trial.
            self.fail(len(self._study.get_trials(deepcopy=False)) - 1, "the search was changed")
            raise BadInput(
                f"a parameter of search {self._search.name!r} has changed its type or its choices since the first "
                f"trials ({error}): "
                f"revert the change, or give the search another name"
            ) from error
        return _to_record(self._frozen(trial.number), self._search)

    def mark_submitted(self, number: int) -> None:
        """Record that the job of trial `number` has been submitted."""
        self._trial(number).set_user_attr(SUBMITTED, True)

    def report_metric(self, number: int, step: int, value: float) -> bool:
        """Record the metric's `value` at `step`, and return whether trial `number` should be pruned.

        Trials are compared at multiples of the evaluation interval. Evaluations that were missed between two polls get
        the previous value. With the new value, a long pause of the tuner would credit early steps with a late result,
        and all later trials would be pruned.
        """
        every = self._search.every_steps
        if every is None or step < every:
            return False
        trial = self._trial(number)
        seen = self._frozen(number).intermediate_values
        newest = max(seen, default=0)
        last = step // every * every
        if last <= newest:
            return False
        if seen:
            for passed in range(newest + every, last, every):
                trial.report(seen[newest], passed)
        trial.report(value, last)
        return trial.should_prune()

    def complete(self, number: int, value: float) -> None:
        """Record the final `value` of trial `number`."""
        self._study.tell(number, value)

    def prune(self, number: int) -> None:
        """Record that trial `number` was pruned."""
        self._study.tell(number, state=TrialState.PRUNED)

    def fail(self, number: int, reason: str) -> None:
        """Record that trial `number` failed without a value, with a `reason` for the user."""
        self._trial(number).set_user_attr(REASON, reason)
        self._study.tell(number, state=TrialState.FAIL)

    def best(self) -> TrialRecord | None:
        """Return the best completed trial, if there is one."""
        done = [t for t in self.all() if t.state == "complete" and t.value is not None]
        sign = -1 if self._search.mode == "max" else 1
        return min(done, key=lambda t: (sign * (t.value or 0.0), t.number), default=None)

    def _trial(self, number: int) -> optuna.Trial:
        return optuna.Trial(self._study, self._frozen(number)._trial_id)

    def _frozen(self, number: int) -> FrozenTrial:
        trial: FrozenTrial = self._study.get_trials(deepcopy=False)[number]
        return trial


def _to_record(trial: FrozenTrial, search: Search) -> TrialRecord:
    parameters = dict(trial.params)
    for name, value in trial.params.items():
        # The study has the value that YAML gives to a word such as `n` or `off`.
        if isinstance(value, bool) and (text := search.format_value(name, value)).lower() not in ("true", "false"):
            parameters[name] = text
    return TrialRecord(
        number=trial.number,
        state=_STATES[trial.state],
        parameters=parameters,
        value=trial.value,
        step=max(trial.intermediate_values, default=None),
        submitted=bool(trial.user_attrs.get(SUBMITTED)),
        reason=str(trial.user_attrs.get(REASON, "")),
        values_by_step=dict(trial.intermediate_values),
    )


def _distribution(parameter: Range | Choices) -> BaseDistribution:
    if isinstance(parameter, Choices):
        return CategoricalDistribution(parameter.choices)
    if parameter.is_integer:
        return IntDistribution(
            int(parameter.low), int(parameter.high), log=parameter.log, step=int(parameter.step or 1)
        )
    return FloatDistribution(float(parameter.low), float(parameter.high), log=parameter.log, step=parameter.step)


def _lock(path: Path) -> int:
    """Lock PATH.tuner and return the file descriptor. PATH.lock is taken, as Optuna uses it for its own writes."""
    fd = os.open(f"{path}.tuner", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
    if not try_lock(fd):
        os.close(fd)
        raise BadInput(f"another tuner is using {path}", hint="stop it, or choose another file with --study")
    return fd
