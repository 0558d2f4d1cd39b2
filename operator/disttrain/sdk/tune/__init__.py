"""Hyperparameter search. Each trial is a DistTrainJob, and Optuna chooses the parameters and prunes trials."""

from disttrain.sdk.tune.search import Search, read
from disttrain.sdk.tune.trials import TrialRecord, Trials
from disttrain.sdk.tune.tuner import Tuner

__all__ = ["Search", "TrialRecord", "Trials", "Tuner", "read"]
