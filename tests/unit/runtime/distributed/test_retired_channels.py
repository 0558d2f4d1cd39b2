"""Tests that the channels of a finished training call are closed."""

import pytest

from support.harness.linked_ranks import link_threads, run_ranks

pytestmark = pytest.mark.torch


def test_only_retired_channels_are_closed() -> None:
    with link_threads(2) as groups:
        sender, receiver = (group.links for group in groups)
        earlier, used = receiver.create_channel(), receiver.create_channel()
        receiver.retire_channels(used)
        channels = (earlier, used, receiver.create_channel())
        pairs = [(sender.connect(1, channel), receiver.accept(0, channel)) for channel in channels]
        receiver.close_retired_channels()
        assert pairs.pop(1)[0].recv(1) == b""
        for outgoing, incoming in pairs:
            outgoing.send(b"x")
            assert incoming.recv(1) == b"x"
        assert run_ranks(groups, lambda group: group.all_reduce_max([group.rank])) == [[1], [1]]
