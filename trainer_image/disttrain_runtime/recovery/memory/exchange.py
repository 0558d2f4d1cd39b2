"""`BuddyExchange`: in each step, a rank gives its buddies the small state that only it has, such as its generators.

A rank updates its weights only after it has received the state of the ranks whose buddy it is. So if a rank dies before
it has sent a step, its buddies stay at the previous one, of which they have both the weights and that rank's state.
The other ranks are at most one step ahead, and still have their state of that previous step. The oldest step of any
survivor is therefore complete, unless a rank is lost together with its buddies.
"""

from __future__ import annotations

from contextlib import suppress

from disttrain_runtime.distributed.linked_group import LinkedGroup
from disttrain_runtime.errors import PeerGoneError
from disttrain_runtime.serialization.delta import apply_delta, encode_delta

Point = tuple[int, int]
"""The step and the stage of a sync point."""
_KEPT_POINTS = 4
"""The one in progress, the last one, and those at which a slower rank may still be."""


def list_buddy_distances(world_size: int, local_world_size: int) -> list[int]:
    """Return how many ranks after a rank its buddies are. There are at most two, in other pods if there are any."""
    pods = world_size // local_world_size
    if pods > 2:  # Neighboring pods often share a node.
        return [local_world_size, max(2, pods // 2) * local_world_size]
    first = local_world_size if pods == 2 else 1
    return [distance for distance in (first, first + 1) if distance < world_size]


def list_held_ranks(rank: int, world_size: int, local_world_size: int) -> list[int]:
    """Return `rank` and the ranks whose buddy it is."""
    return [(rank - distance) % world_size for distance in (0, *list_buddy_distances(world_size, local_world_size))]


class BuddyExchange:
    """One rank's side of the exchange. Only the bytes that have changed since the previous step are sent.

    Attributes:
        states: The state of this rank and of those whose buddy it is, by sync point and by rank.
    """

    def __init__(self, group: LinkedGroup) -> None:
        self._group = group
        distances = list_buddy_distances(group.world_size, group.local_world_size)
        self._buddies = [(group.rank + distance) % group.world_size for distance in distances]
        held = list_held_ranks(group.rank, group.world_size, group.local_world_size)
        self._receivers = {rank: group.links.listen(rank, group.channel_id) for rank in held[1:]}
        self._latest = dict.fromkeys(held, b"")
        self.states: dict[Point, dict[int, bytes]] = {}

    def send(self, point: Point, state: bytes) -> None:
        """Send this rank's state at `point` without waiting. Only the first call fails if a buddy has died."""
        group = self._group
        delta = encode_delta(self._latest[group.rank], state)
        self._latest[group.rank] = state
        self.states.pop(point, None)
        self.states[point] = {group.rank: state}
        if len(self.states) > _KEPT_POINTS:
            del self.states[next(iter(self.states))]
        for buddy in self._buddies:
            group.links.connect(buddy, group.channel_id)  # If this fails, a living buddy would wait forever.
            with suppress(PeerGoneError):
                group.links.post(delta, buddy, group.channel_id)

    def receive(self, point: Point) -> None:
        """Wait for the ranks whose buddy this is. Call this between `send` and the update. Raises PeerGoneError."""
        for rank, wait in self._receivers.items():
            self.states[point][rank] = self._latest[rank] = apply_delta(self._latest[rank], wait())
