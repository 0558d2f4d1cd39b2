"""Tests the secret that the operator adds to assignments."""

from __future__ import annotations

from disttrain_contract.agent_protocol import Assignment, Membership, decode_assignment, encode
from disttrain_operator.agent_server.job_secrets import add_job_secret


def assign(job_uid: str = "a", incarnation: int = 1, key: bytes = b"key") -> Membership:
    members = Membership(incarnation=incarnation, workers=2, processes_per_worker=1, master_addr="h", master_port=1)
    sent = encode(add_job_secret(Assignment(job_uid=job_uid, incarnation=incarnation, membership=members), key))
    received = decode_assignment(sent).membership
    assert received is not None
    return received


def test_secret_depends_only_on_the_job_and_the_key() -> None:
    assert assign().secret == assign(incarnation=2).secret
    assert len({assign().secret, assign(job_uid="b").secret, assign(key=b"other").secret, ""}) == 4


def test_secret_is_not_printed() -> None:
    assert assign().secret not in repr(assign())
