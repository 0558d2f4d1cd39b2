"""Ranks that are threads of the test's process, and are connected by real `Links` over the loopback device."""

from __future__ import annotations

import socket
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from typing import TypeVar
from unittest.mock import patch

import torch

from disttrain_runtime.distributed.linked_group import LinkedGroup
from disttrain_runtime.distributed.links import Links

T = TypeVar("T")
TIMEOUT_SECONDS = 60.0


@contextmanager
def open_links(rank: int, world_size: int, secret: str = "secret") -> Iterator[Links]:
    """Listen as one rank, without becoming the `Links.latest` of later tests."""
    with patch.object(Links, "latest", None):
        links = Links(rank, world_size, socket.AF_INET, "127.0.0.1", secret)
    try:
        yield links
    finally:
        links.close()


@contextmanager
def link_threads(world_size: int, local_world_size: int = 1) -> Iterator[list[LinkedGroup]]:
    """Return the group as each rank sees it."""
    with ExitStack() as stack:
        ranks = [stack.enter_context(open_links(rank, world_size)) for rank in range(world_size)]
        groups = []
        for rank, links in enumerate(ranks):
            links.addresses = {peer: other.address for peer, other in enumerate(ranks)}
            place = (rank, world_size, torch.device("cpu"), local_world_size)
            groups.append(LinkedGroup(*place, links=links, channel_id=links.create_channel()))
        run_ranks(groups, lambda group: group.links.join_tree())
        yield groups


def run_ranks(groups: Sequence[LinkedGroup], run: Callable[[LinkedGroup], T]) -> list[T]:
    """Return the result of each rank. An error or a deadlock ends the waits of all."""
    errors: list[BaseException] = []

    def close_all(error: BaseException) -> None:
        errors.append(error)
        for group in groups:
            group.links.close()

    with ThreadPoolExecutor(len(groups)) as executor:
        futures = [executor.submit(run, group) for group in groups]
        for future in futures:
            future.add_done_callback(lambda done: (error := done.exception()) and close_all(error))
        try:
            return [future.result(TIMEOUT_SECONDS) for future in futures]
        except BaseException as error:
            close_all(error)
            raise errors[0] from None
