"""Tests that the channels of a finished training call are closed."""

import pytest

from disttrain_runtime.errors import PeerGoneError
from support.harness.linked_ranks import link_threads, run_ranks

pytestmark = pytest.mark.torch


def test_only_retired_channels_are_closed() -> None:
    with link_threads(2) as groups:
        sender, receiver = (group.links for group in groups)
        earlier, used, unused = (receiver.create_channel() for _ in range(3))
        receiver.retire_channels(used)
        later = receiver.create_channel()
        waits = {channel: receiver.listen(0, channel) for channel in (earlier, used, unused, later)}
        for channel in (earlier, used, later):
            sender.post(b"before", 1, channel)
            assert waits[channel]() == b"before"
        receiver.close_retired_channels()
        for channel in (used, unused):
            with pytest.raises(PeerGoneError):
                waits[channel]()
        for channel in (earlier, later):
            sender.post(b"after", 1, channel)
            assert waits[channel]() == b"after"
        assert run_ranks(groups, lambda group: group.all_reduce_max([group.rank])) == [[1], [1]]
