"""The dashboard in headless Chromium, with a real local run and without a kubeconfig."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.harness.dashboard import (
    SCRIPT,
    SPEC,
    check_finished_page,
    follow_failures,
    open_page,
    serve_dashboard,
)
from support.harness.local_run import LocalRun

pytestmark = pytest.mark.torch


def test_page_shows_failures_live_and_after_the_end(tmp_path: Path) -> None:
    from playwright.sync_api import expect

    env = {"KUBECONFIG": str(tmp_path / "missing")}
    with serve_dashboard(tmp_path, "--output-dir", "job", env=env) as url, open_page(url) as page:
        expect(page.locator("main")).to_contain_text("There are no runs")
        with LocalRun(tmp_path, ["python", SCRIPT], checkpoint={"everySteps": 50}, snapshot_steps=7, **SPEC) as run:

            def check_usage_and_kill() -> None:
                expect(page.locator("tr", has_text="job-1")).to_contain_text(" GiB", timeout=60_000)
                run.kill_rank(1)

            follow_failures(page, check_usage_and_kill, lambda name: (run.job_dir / name).touch())
            run.wait()

    with serve_dashboard(tmp_path, "job", env=env) as url, open_page(url) as page:
        check_finished_page(page, "Signal on rank 1")
        expect(page.locator("tr", has_text="job-1")).to_contain_text("Completed")
        expect(page.locator(".card", has_text="Time per step").locator("tbody tr")).to_have_count(2)

        expect(page.locator(".failure", has_text="Signal on rank 1")).to_contain_text("Restart the ranks")

        chart = page.locator(".main .u-over")
        chart.drag_to(chart, source_position={"x": 400, "y": 50}, target_position={"x": 600, "y": 50})
        expect(page.locator(".main .failure-marker")).to_have_count(0)
        page.get_by_role("button", name="Reset zoom").click()
        page.get_by_label("Log scale").check()
        page.emulate_media(color_scheme="dark")
        expect(page.locator(".main .failure-marker")).to_have_count(2)
        page.reload()
        expect(page.locator(".heading .pill")).to_have_text("Succeeded")

        other_user = page.context.browser.new_page()
        other_user.goto(page.url)
        expect(other_user.locator("main")).to_contain_text("token is missing")
