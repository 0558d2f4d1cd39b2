"""An edited learning rate has the value that the user has given, whatever the job has gone through before."""

from unittest.mock import Mock

import pytest
import torch

from disttrain_runtime.checkpoint.continuation import Decision, Verdict
from disttrain_runtime.training_calls.hyperparameters import InitialHyperparameters, describe_layers

pytestmark = pytest.mark.torch


def start(state, rate, *, revision, ranks):
    """Create an optimizer and restore it. The state is the rate in effect and the record."""
    verdict = Verdict(decision=Decision.TAKE_SETTINGS if revision else Decision.CONTINUE)
    session = Mock(**{"origins.verdict": verdict, "group.world_size": ranks})
    settings = InitialHyperparameters(session)
    optimizer = torch.optim.SGD([torch.nn.Parameter(torch.zeros(1))], rate)
    settings.read([optimizer])
    if state is not None:
        optimizer.param_groups[0]["lr"], record = state
        settings.apply(record, [optimizer], [])
    return optimizer.param_groups[0]["lr"], settings.save()


def test_rate_can_be_halved_after_the_job_has_lost_half_of_its_ranks():
    state = start(None, 0.4, revision=0, ranks=4)
    state = start(state, 0.4, revision=0, ranks=2)
    assert start(state, 0.2, revision=1, ranks=2)[0] == pytest.approx(0.2)


def test_edit_follows_a_rate_that_has_only_changed_with_the_size():
    state = start(None, 0.4, revision=0, ranks=4)
    for revision in (1, 2):
        state = start(state, 0.2, revision=revision, ranks=2)
        assert state[0] == 0.4
    assert start(state, 0.05, revision=3, ranks=2)[0] == pytest.approx(0.05)


def test_edit_follows_one_that_a_state_without_a_record_has_ignored():
    state = (0.4, "")
    for revision in (1, 2):
        state = start(state, 0.1, revision=revision, ranks=2)
        assert state[0] == 0.4
    state = start(state, 0.2, revision=3, ranks=2)
    assert state[0] == pytest.approx(0.2)
    assert start(state, 0.1, revision=4, ranks=2)[0] == pytest.approx(0.1)


def test_layers_distinguish_the_trials_of_a_search():
    def describe(first=0.1, second=0.1, activation=torch.nn.ReLU):
        model = torch.nn.Sequential(torch.nn.Dropout(first), activation(), torch.nn.Dropout(second))
        return str(describe_layers([model]))

    assert describe() == describe()
    assert len({describe(), describe(0.2, 0.2), describe(second=0.2), describe(activation=torch.nn.Tanh)}) == 4
