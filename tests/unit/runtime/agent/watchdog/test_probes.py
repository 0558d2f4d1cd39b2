"""Tests which answers to a probe count, and when peers are probed."""

from __future__ import annotations

import asyncio

from disttrain_contract.stall import FailedProbe
from disttrain_runtime.agent.watchdog.probes import PeerProber, probe_address


async def test_refusal_is_an_answer() -> None:
    assert await probe_address("127.0.0.1") is True


async def test_peers_are_probed_once_and_then_only_in_a_pause() -> None:
    answers: dict[str, bool | None] = {"cut": True, "firewall": False, "fine": True, "no socket": None}
    asked = []

    async def probe(address: str) -> bool | None:
        asked.append(address)
        return answers[address]

    async def advance(seconds: range, *, is_pausing: bool) -> None:
        for now in seconds:
            prober.update(now, is_pausing=is_pausing)
            await asyncio.sleep(0.001)

    prober = PeerProber(list(answers), probe)
    await advance(range(30), is_pausing=False)
    assert (asked, prober.failed_probes) == (list(answers), ())
    answers["cut"] = False
    await advance(range(30, 45), is_pausing=True)
    assert prober.failed_probes == (
        FailedProbe(address="cut", failures=3),
        FailedProbe(address="firewall", failures=3, has_worked=False),
    )
    answers["cut"] = True
    await advance(range(45, 50), is_pausing=True)
    assert [probe.address for probe in prober.failed_probes] == ["firewall"]
