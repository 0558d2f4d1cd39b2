"""The parts of the Trainer integration that need no process group."""

from __future__ import annotations

import random

import numpy as np
import pytest
import torch
from torch import nn

from disttrain_runtime.errors import RecoveryError
from disttrain_runtime.rank import features
from disttrain_runtime.recovery.restore.script_group import _find_repeatable_options
from disttrain_runtime.recovery.state.rank_state import capture_rng, export_weights, load_weights, restore_rng
from disttrain_runtime.recovery.tracking.tracker import StateTracker

pytestmark = pytest.mark.torch


def draw_numbers():
    return random.gauss(0, 1), np.random.randn(), torch.randn(1).item()


def test_generators_continue_with_their_cached_variates():
    draw_numbers()
    state, expected = capture_rng(), [draw_numbers() for _ in range(3)]
    restore_rng(state)
    assert [draw_numbers() for _ in range(3)] == expected


def test_weights_of_another_model_are_refused():
    with pytest.raises(RecoveryError, match="other parameters"):
        load_weights(nn.Linear(2, 2), export_weights(nn.Linear(2, 1)))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ({"backend": "gloo", "rank": 1, "world_size": 2, "init_method": "env://"}, {"backend": "gloo"}),
        ({"backend": "gloo", "init_method": "tcp://somewhere:1"}, None),
        ({"backend": "gloo", "rank": 0, "world_size": 1}, None),
        ({"store": object()}, None),
    ],
)
def test_only_the_assigned_group_is_taken_over(arguments, expected):
    assert _find_repeatable_options(arguments, {"RANK": "1", "WORLD_SIZE": "2"}) == expected


@pytest.mark.slow
def test_position_and_end_follow_a_new_batch_size():
    from disttrain_runtime.integrations.transformers import data

    old = data.Batching(samples_per_batch=8, batches_per_step=1, batches_per_epoch=12)
    new = data.Batching(samples_per_batch=12, batches_per_step=2, batches_per_epoch=8)
    position = data.convert_position(data.EpochPosition(epoch=1, batches=5), old, new)
    assert (position.epoch, position.batches) == (1, 2), "40 samples are one whole step of 24"
    assert data.convert_position(data.EpochPosition(batches=12), old, new).batches == 8
    assert data.plan_remaining_training(position, new, step=17, max_steps=-1, epochs=3) == (17 + 3 + 4, 3)
    assert data.plan_remaining_training(position, new, step=17, max_steps=25, epochs=3) == (25, 4)


@pytest.mark.parametrize(
    ("method", "expected"),
    [
        (lambda self, trial, num_train_samples, start_time, option=None: None, ""),
        (lambda self, trial, num_train_samples, start_time, required: None, "Trainer._finalize_training"),
        (lambda self, trial, start_time, num_train_samples: None, "Trainer._finalize_training"),
        (None, "Trainer._finalize_training"),
    ],
)
def test_signatures_count_instead_of_the_version(tmp_path, monkeypatch, method, expected):
    from transformers import Trainer, TrainingArguments

    from disttrain_runtime.integrations.requirements import find_mismatch
    from disttrain_runtime.integrations.transformers import private_api

    trainer = Trainer(nn.Linear(1, 1), TrainingArguments(str(tmp_path), use_cpu=True))
    monkeypatch.setattr("transformers.__version__", "99.0.0")
    monkeypatch.setattr(Trainer, "_finalize_training", method)
    assert find_mismatch(trainer, private_api.EPOCHS).rpartition(" ")[2] == expected


def test_hyperparameter_search_is_only_observed(tmp_path, monkeypatch):
    from transformers import Trainer, TrainingArguments

    from disttrain_runtime.integrations.transformers.support import plan_call

    monkeypatch.setattr(features, "_reasons", {})
    trainer = Trainer(nn.Linear(1, 1), TrainingArguments(str(tmp_path), use_cpu=True))
    assert plan_call(trainer, {"trial": {"learning_rate": 0.1}}) is None
    assert "hyperparameter_search" in features.describe_features_off()[0]


@pytest.mark.parametrize(("finds_size", "client"), [(False, "EpochTrainerCall"), (True, "EventTrainerCall")])
def test_auto_find_batch_size_is_followed_through_events(tmp_path, finds_size, client):
    from transformers import Trainer, TrainingArguments

    from disttrain_runtime.integrations.transformers.support import plan_call

    trainer = Trainer(nn.Linear(1, 1), TrainingArguments(str(tmp_path), use_cpu=True, auto_find_batch_size=finds_size))
    assert plan_call(trainer, {})[0].__name__ == client


def test_step_that_trl_has_sent_to_vllm_is_not_restored(tmp_path):
    from transformers import Trainer, TrainingArguments

    from disttrain_runtime.integrations.transformers.roots import find_state_roots

    def start():
        trainer = Trainer(nn.Linear(1, 1), TrainingArguments(tmp_path, use_cpu=True))
        trainer.create_optimizer()
        trainer._last_loaded_step = trainer._step = -1
        return trainer, StateTracker(find_state_roots(trainer, is_sharded=False), torch.device("cpu"))

    old, tracker = start()
    old._last_loaded_step = old._step = 5
    tracker.find_changes(is_full=True)
    entries, _ = tracker.encode()
    new, tracker = start()
    assert tracker.load(entries, {}) == {}
    assert (new._last_loaded_step, new._step) == (-1, 5)
