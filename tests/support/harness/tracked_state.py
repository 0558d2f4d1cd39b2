"""Carries one tracked value from an old process to a new one, which are both objects in the test's process."""

import copy
from unittest.mock import Mock

import torch

from disttrain_runtime.recovery.tracking.carried import CarriedState, Export
from disttrain_runtime.recovery.tracking.roots import StateRoots


class Owner:
    """Holds the state under test in `value`."""


class Process:
    def __init__(self, create, **roots):
        self.owner = Owner()
        self.owner.value = create()
        self.state = CarriedState(torch.device("cpu"))
        self.state.track(StateRoots(**{"models": {}, "objects": {"owner": self.owner}} | roots))

    def save(self):
        return Export.from_state_dict(copy.deepcopy(self.state.export().state_dict()))

    def load(self, export, **options):
        """Return the kind of each loss."""
        checks = Mock()
        self.state.load(export, checks, **options)
        return {call.args[0]: call.kwargs["kind"] for call in checks.add_not_restored.call_args_list}


def restart(create, advance, prepare=lambda _: None):
    """Return the owners of an old and a new process after a recovery, and the losses."""
    old = Process(create)
    old.state.find_problems(1)
    for _ in range(2):
        advance(old.owner)
    new = Process(create)
    prepare(new.owner)
    return old.owner, new.owner, new.load(old.save())
