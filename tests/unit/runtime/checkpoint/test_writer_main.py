"""Tests the request loop of the writer process."""

import socket

from disttrain_runtime.checkpoint.writer_main import serve


def test_rank_killed_during_request_is_no_error() -> None:
    rank, writer = socket.socketpair()
    with rank:
        rank.sendall(b"\0")
    with writer:
        serve(writer)
