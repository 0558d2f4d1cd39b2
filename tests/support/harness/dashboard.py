"""Runs `disttrain dashboard` as a process, and checks its page in headless Chromium."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from dev.browser import ensure_chromium
from support.harness.local_run import CLI, SCRIPTS, build_environment

if TYPE_CHECKING:
    from playwright.sync_api import ConsoleMessage, Page

SCRIPT = SCRIPTS / "dashboard_job.py"
SPEC = {"workers": 2, "recovery": {"hangTimeoutSeconds": 60, "resumeLoops": True}}
HTML = "<img src=x onerror=alert(1)>"
TIMEOUT_MILLISECONDS = 120_000


@contextmanager
def serve_dashboard(folder: Path, *arguments: str, env: Mapping[str, str] | None = None) -> Iterator[str]:
    """Yield the link that the command prints, and check that SIGTERM ends it in an orderly way."""
    command = [*CLI, "dashboard", "--no-browser", *arguments]
    with subprocess.Popen(
        command, cwd=folder, env=build_environment(env), stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            yield process.stdout.readline().strip()
        finally:
            process.terminate()
        assert process.wait(60) == 0


@contextmanager
def open_page(url: str) -> Iterator[Page]:
    """Yield a page at `url`. Fail if it has a script error, violates its policy or asks another server for anything."""
    from playwright.sync_api import expect, sync_playwright

    expect.set_options(timeout=TIMEOUT_MILLISECONDS)
    origin, problems = url.partition("#")[0], []
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=ensure_chromium()) as browser:
        page = browser.new_context(viewport={"width": 1280, "height": 900}).new_page()
        page.set_default_timeout(TIMEOUT_MILLISECONDS)
        page.on("pageerror", lambda error: problems.append(str(error)))
        page.on("console", lambda message: _is_page_error(message) and problems.append(message.text))
        page.on("request", lambda request: request.url.startswith(origin) or problems.append(request.url))
        page.goto(url)
        try:
            yield page
        finally:
            print(page.locator("body").inner_text()[:5000], problems)  # pytest shows this if the test fails.
        assert not problems


def _is_page_error(message: ConsoleMessage) -> bool:
    """Return whether this is an error other than a failed API request, which the page shows itself."""
    return message.type == "error" and "/api/" not in message.location["url"]


def follow_failures(page: Page, kill: Callable[[], None], touch: Callable[[str], None]) -> None:
    """Open the page of a running `SCRIPT` from the job list, and follow it through two failures to its end.

    Args:
        page: The job list.
        kill: Kills rank 1 or its pod.
        touch: Creates a file in the job's directory.
    """
    from playwright.sync_api import expect

    page.locator(".jobs tbody a").click()
    assert "token" not in page.url
    expect(page.locator(".heading .pill")).to_have_text("Running")
    expect(page.locator(".main .checkpoint-marker").first).to_be_visible()
    curve = page.locator(".main .plot")
    expect(curve).not_to_have_attribute("aria-label", curve.get_attribute("aria-label"))
    expect(page.locator(".log")).to_contain_text(f"rank 0 prints {HTML}\n")
    for count, inject in enumerate((lambda: touch("fail"), kill), start=1):
        inject()
        # The source is shown before the first new step. A fault before that step would count as the same one.
        recovered = re.compile(r"Recovered in .* from a snapshot in memory")
        expect(page.locator(".outcome", has_text=recovered)).to_have_count(count)
    touch("finish")
    expect(page.locator(".heading .pill")).to_have_text("Succeeded")


def check_finished_page(page: Page, killed: str) -> None:
    """Check the page of a job after `follow_failures`. `killed` matches the summary of its second failure."""
    from playwright.sync_api import expect

    curve = page.locator(".main .plot")
    expect(curve).to_have_attribute("aria-label", re.compile(r"points from step \d to step 1000$"))
    assert curve.locator("canvas").evaluate(_COUNT_BLUE_PIXELS) > 100
    expect(page.locator(".chart h2", has_text=HTML)).to_be_visible()
    expect(page.locator(".main .failure-marker")).to_have_count(2)
    expect(page.locator(".main .checkpoint-marker[title*='step 1,000']")).to_be_visible()
    expect(page.locator(".timeline .failure-marker")).to_have_count(2)
    expect(page.locator(".timeline .productive")).to_have_count(3)
    expect(page.locator(".totals")).to_contain_text("Recovering")
    expect(page.locator("summary strong")).to_have_text([re.compile(killed), re.compile("CodeError on rank 1 at step")])

    page.locator(".timeline .badge").first.dispatch_event("click")
    failure = page.locator("details[open]")
    expect(failure.locator(".traceback")).to_contain_text(
        re.compile(f"in train.*bad batch {re.escape(HTML)}", re.DOTALL)
    )
    failure.get_by_role("button", name="Show the log").click()
    expect(page.locator(".log")).to_contain_text(f"rank 1 prints {HTML}")
    expect(page.locator("main img")).to_have_count(0)


_COUNT_BLUE_PIXELS = """canvas => {
    const { data } = canvas.getContext("2d").getImageData(0, 0, canvas.width, canvas.height);
    return data.filter((red, index) => index % 4 === 0 && data[index + 2] > red + 100).length;
}"""
