"""Tests the secret that the operator adds to assignments."""

from __future__ import annotations

from disttrain_contract.messages import VERSION, AgentState, Assignment, Membership, Report, decode_assignment, encode
from disttrain_operator.agent_server.job_secrets import add_job_secret
from support.snapshots import get_assignments, idle, make_job, make_pod, run_plan, starting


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


def test_group_with_a_pod_from_before_an_upgrade_gets_no_secret() -> None:
    def list_secrets(version: int) -> list[bool]:
        pod = make_pod(1, Report(incarnation=0, state=AgentState.IDLE, version=version))
        assignments = get_assignments(run_plan(make_job(workers=2, status=starting()), idle(0), pod))
        return [bool(add_job_secret(a, b"key").membership.secret) for a in assignments.values()]

    assert (list_secrets(1), list_secrets(VERSION)) == ([False, False], [True, True])
