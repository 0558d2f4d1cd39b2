"""The dashboard's pages in headless Chromium, with runs whose files the tests write. All tests share one browser."""

from __future__ import annotations

import json
import re
import threading
import uuid
from contextlib import closing
from datetime import timedelta
from pathlib import PurePosixPath

import pytest
from playwright.sync_api import expect

from disttrain.cli import session
from disttrain.dashboard.local import LocalSource, get_run_id
from disttrain.dashboard.server import Dashboard, DashboardServer
from disttrain.local.directory import OutputDirectory
from disttrain_contract.history import HistoryRecord, RecordKind, encode_record
from disttrain_contract.messages import LoggedMetrics, Progress, Restore
from disttrain_runtime.agent.reporting.history import HistoryWriter
from support.api_objects import condition, pod
from support.harness.dashboard import open_page

CREATED = "2020-01-02T00:00:00Z"
FAILED = {"state": "Failed", "conditions": [condition("Failed", "True", "BudgetExhausted", "it has failed")]}
SUCCEEDED = {"state": "Succeeded", "conditions": [condition("Succeeded", "True", "WorkersFinished")]}
RUNNING = {"state": "Running", "conditions": [condition("Running", "True")]}


@pytest.fixture(scope="module")
def root(tmp_path_factory):
    return tmp_path_factory.mktemp("runs")


@pytest.fixture(scope="module")
def server(root):
    dashboard = Dashboard({"local": LocalSource([root])}, {}, session.now)
    with DashboardServer(dashboard, 0) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.shutdown()


@pytest.fixture(scope="module")
def page(server):
    with open_page(f"{server.origin}/#/?token={server.dashboard.token}") as page:
        yield page


class Run:
    """The output directory of a run with two workers."""

    def __init__(self, path, page):
        self.directory, self.path, self._page = OutputDirectory(path), path, page

    def write(self, status, pods=(), **fields):
        metadata = {"name": self.path.name, "uid": "uid", "creationTimestamp": CREATED}
        spec = {"command": ["python", "train.py"], "workers": 2, "checkpoint": {"keep": 1}}
        job = {"metadata": metadata, "spec": spec, "status": {"incarnation": 1} | status | fields}
        self.directory.write_state(job, list(pods), [])

    def record(self, *bodies, incarnation=1):
        writer = HistoryWriter(PurePosixPath(self.path), "uid")
        for body in bodies:
            writer.record(body, incarnation)
        writer.drain(10)

    def print(self, name, lines, day=2):
        (self.path / "logs" / name).parent.mkdir(parents=True, exist_ok=True)
        with (self.path / "logs" / name).open("a") as file:
            file.writelines(f"2020-01-{day:02}T00:00:00.000000001Z {line}\n" for line in lines)

    def open(self):
        self._page.goto(f"{self._page.url.partition('#')[0]}#/local/{get_run_id(self.path)}")
        expect(self._page.locator("h1")).to_have_text(self.path.name)


@pytest.fixture
def run(root, page):
    run = Run(root / f"run-{uuid.uuid4().hex[:8]}", page)
    with closing(run.directory):
        yield run


def get_figure(page, label):
    return page.locator(".stats > div", has=page.locator("dt", has_text=label)).locator(".value")


def list_losses(steps, loss=lambda step: 1 / step):
    return [Progress(step=step, loss=loss(step)) for step in steps]


def test_values_that_are_not_finite_are_marked(page, run):
    def record(steps, **texts):
        fields = {"kind": RecordKind.METRICS, "job": "uid", "incarnation": 1, "time": 0.0, "non_finite": texts}
        with (run.path / "logs/history.jsonl").open("ab") as file:
            file.writelines(encode_record(HistoryRecord(step=step, **fields)) for step in steps)

    run.record(*list_losses(range(1, 61)))
    record(range(61, 101), loss="NaN", norm="inf")
    run.record(*list_losses([101, 102]))
    record([103], loss="NaN")
    run.write(SUCCEEDED, progress={"step": 103})
    run.open()
    expect(page.locator(".main .non-finite").first).to_have_attribute("aria-label", "NaN from step 61 to step 100")
    expect(get_figure(page, "Loss")).to_have_text("NaN")
    expect(page.locator(".chart", has_text="norm").locator(".readout")).to_have_text("inf at step 100")


def test_failed_run_keeps_its_curve(page, run):
    run.record(*list_losses(range(1, 31)))
    run.record(Restore(step=0, source="none"), Progress(step=30), incarnation=2)
    run.write(
        FAILED, incarnation=2, progress={"step": 30}, instrumentation={"integration": "Script", "recovery": "Restart"}
    )
    run.open()
    expect(page.locator(".main .plot")).to_have_attribute("aria-label", "30 points from step 1 to step 30")
    expect(page.locator("main")).not_to_contain_text("loss is unknown")


def test_whole_log_can_be_read_searched_and_downloaded(page, run):
    lines = [f"line {number}." for number in range(1, 1449)]
    run.print("start-0001/rank-0.log", lines)
    run.write(RUNNING)
    run.open()
    log = page.locator(".log")
    expect(page.locator(".log-range")).to_contain_text("Only the last 1,000 lines")
    page.get_by_role("button", name="Show earlier lines").click()
    expect(log).to_have_text(" ".join(lines))
    page.get_by_label("Search the log").fill("LINE 7.")
    expect(log).to_have_text("line 7.")
    with page.expect_download() as download:
        page.get_by_role("button", name="Download").click()
    assert download.value.path().read_text().splitlines() == lines
    run.print("start-0001/rank-0.log", ["newest"])
    page.get_by_role("button", name="Follow the log").click()
    expect(log).to_contain_text("newest")


def test_failed_run_shows_the_failed_rank_in_plain_text(page, run):
    run.print("start-0001/rank-0.log", ["Connection closed by peer"])
    run.print("start-0001/rank-1.log", ["an old traceback"], day=1)
    run.print("start-0001/rank-1.log", ["KeyError"])
    run.record(*(LoggedMetrics(step=step, values={"\x1b[1mbold\x1b[0m": step}) for step in (1, 2)))
    failure = {
        "incarnation": 1,
        "class": "CodeError",
        "rank": 1,
        "cause": "\x1b[31mKeyError\x1b[0m",
        "failedAt": CREATED,
    }
    run.write(FAILED, [pod(run.path.name, 1, phase="Failed")], recovery={"count": 0, "last": failure})
    run.open()
    expect(page.locator(".log")).to_have_text("KeyError")
    expect(page.locator(".cause")).to_have_text("KeyError")
    expect(page.locator(".chart h2")).to_have_text("bold")
    expect(page.locator(".card", has_text="group rank").locator(".pill")).to_have_text(["Deleted", "Error (1)"])
    page.get_by_label("Log source").select_option(label="Earlier runs")
    page.get_by_label("Log", exact=True).select_option(label="Start 1, Rank 1")
    expect(page.locator(".log")).to_contain_text("an old traceback")


def test_each_failure_has_an_outcome_and_a_problem_is_not_green(page, run):
    failure = {"class": "Signal", "cause": "killed", "failedAt": CREATED, "source": "memory", "lostSteps": 2}
    history = [failure | {"incarnation": 1}]
    recovery = {"count": 2, "history": history, "last": failure | {"incarnation": 2, "recoverSeconds": 3.0}}
    conditions = [*SUCCEEDED["conditions"], condition("RecoveryExact", "False", "StateNotRestored", "a hook")]
    problems = "NonFiniteWeights,InexactRecovery"
    run.write(SUCCEEDED, incarnation=3, recovery=recovery, conditions=conditions, problems=problems)
    run.open()
    outcomes = [re.compile("2 steps lost; .*not exact"), re.compile("2 steps lost, and failed again")]
    expect(page.locator(".outcome.warning")).to_have_text(outcomes)
    expect(page.locator(".heading .pill.warning")).to_contain_text("InexactRecovery")
    page.get_by_role("link", name="Jobs").click()
    cell = page.locator("tr", has_text=run.path.name).locator("td", has_text="InexactRecovery")
    assert cell.evaluate("cell => cell.scrollWidth <= cell.clientWidth")


def test_stopped_run_has_a_fixed_duration_and_no_goodput_without_a_step(page, server, root):
    run = Run(root / "stopped", page)
    since = (session.now() - timedelta(seconds=5)).strftime("%Y-%m-%dT%H:%M:%SZ")
    goodput = {"current": "suspended", "since": since, "productiveSeconds": 20}
    suspended = condition("Suspended", "True", message="suspended: set spec.suspend to false to resume")
    run.write({"state": "Suspended", "conditions": [suspended]}, goodput=goodput)
    run.directory.close()
    run.open()
    expect(page.locator(".notice.info")).to_contain_text(f"repeat its command with --output-dir {run.path}")
    expect(page.locator("main")).not_to_contain_text("spec.suspend")
    expect(get_figure(page, "Goodput")).to_have_text("\N{EN DASH}")
    headers = {"host": "localhost", "authorization": f"Bearer {server.dashboard.token}"}
    answers = [server.dashboard.respond(f"/api/local/job?id={get_run_id(run.path)}", headers) for _ in range(2)]
    first, second = (json.loads(answer.body)["seconds"] for answer in answers)
    assert first == second and first.keys() == {"productive", "suspended"}


def test_extreme_values_can_be_read(page, run):
    run.record(*list_losses(range(1, 7), lambda step: (1e-30, 0, -1, 1, 2e8, 4e8)[step - 1]))
    run.write(SUCCEEDED, progress={"step": 6})
    page.evaluate(_RECORD_TICKS)
    run.open()
    page.wait_for_function("() => ticks.has('400,000,000')")
    assert page.evaluate("() => ticks.get('400,000,000')") >= 0, "the label begins left of the canvas"
    page.get_by_label("Log scale").check()
    expect(page.locator(".main .note")).to_contain_text("cannot show the 2 points at or below zero")
    page.wait_for_function("() => ticks.has('1e-20')")


_RECORD_TICKS = """() => {
    window.ticks = new Map();
    const { fillText } = CanvasRenderingContext2D.prototype;
    CanvasRenderingContext2D.prototype.fillText = function (text, x, y) {
        ticks.set(text, x - this.measureText(text).width);
        fillText.call(this, text, x, y);
    };
}"""


def test_list_keeps_its_focus_position_and_filter(page, server, run):
    run.write(RUNNING, progress={"step": 1})
    page.set_viewport_size({"width": 600, "height": 900})
    page.goto(f"{server.origin}/#/")
    page.get_by_label("Filter").fill(run.path.name)
    link = page.get_by_role("link", name=run.path.name)
    link.focus()
    page.locator(".scroll").evaluate("table => { table.scrollLeft = 150 }")
    run.write(RUNNING, progress={"step": 777})
    expect(page.locator("tbody")).to_contain_text("777")
    assert link.evaluate("link => link === document.activeElement")
    assert page.locator(".scroll").evaluate("table => table.scrollLeft") == 150
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_have_text(run.path.name)
    page.go_back()
    expect(page.get_by_label("Filter")).to_have_value(run.path.name)
    page.get_by_label("Filter").clear()
    page.set_viewport_size({"width": 1280, "height": 900})


def test_unknown_address_does_not_keep_the_title(page, server, run):
    run.write(RUNNING)
    run.open()
    page.goto(f"{server.origin}/#/local/unknown")
    expect(page.locator(".notice.error")).to_be_visible()
    assert page.title() == "disttrain"


def test_old_link_does_not_replace_the_token(page, server, run):
    run.write(RUNNING)
    run.open()
    with page.context.new_page() as tab:
        tab.goto(f"{page.url}?token=from-an-earlier-start")
        expect(tab.locator("h1")).to_have_text(run.path.name)
        tab.reload()
        expect(tab.locator("h1")).to_have_text(run.path.name)


def test_page_shows_when_it_is_out_of_date(page, server, run, monkeypatch):
    run.write(RUNNING)
    run.open()
    resumed, respond = threading.Event(), server.dashboard.respond
    monkeypatch.setattr(server.dashboard, "respond", lambda *request: resumed.wait(150) and respond(*request))
    expect(page.locator(".notice.error")).to_contain_text("This page is out of date")
    resumed.set()
    expect(page.locator(".notice.error")).to_have_count(0)


LOST_POD = {"incarnation": 1, "class": "PodLost", "cause": "deleted", "failedAt": CREATED}
SCROLL_TO_END = "log => log.scrollHeight - log.scrollTop - log.clientHeight"


def test_replaced_run_has_a_notice(page, run):
    earlier = HistoryWriter(PurePosixPath(run.path), "earlier")
    earlier.record(Progress(step=5, loss=1.0), 1)
    earlier.drain(10)
    run.record(*list_losses([1, 2]))
    run.write(RUNNING)
    run.open()
    expect(page.locator(".notice.info")).to_contain_text("has replaced an earlier one")


def test_run_that_starts_again_is_damaged_or_has_moved_is_not_called_deleted(page, run):
    run.print("start-0001/rank-0.log", ["the last line"])
    run.write(RUNNING)
    run.open()
    expect(page.locator(".log")).to_have_text("the last line")
    file, message = run.path / ".disttrain/job.json", page.locator("main > div > .notice").first
    file.unlink()
    expect(message).to_contain_text("is starting")
    file.write_text("{")
    expect(message).to_contain_text("job.json is damaged")
    run.path.rename(run.path.with_name(f"{run.path.name}-moved"))
    expect(message).to_contain_text("was moved or deleted")
    page.get_by_label("Search the log").fill("anything")
    expect(page.locator(".notice", has_text="the log that was read last")).to_be_visible()
    expect(page.locator(".log")).to_have_text("the last line")


def test_lost_pod_has_its_own_log_and_its_badge_keeps_the_focus(page, run):
    run.print("start-0001/rank-0.log", ["of the peer"])
    run.print("start-0001/rank-1.log", ["of the lost pod"])
    goodput = {"current": "productive", "since": CREATED, "timeline": [{"category": "productive", "start": CREATED}]}
    run.write(
        RUNNING, incarnation=2, goodput=goodput, recovery={"count": 1, "last": LOST_POD | {"pod": f"{run.path.name}-1"}}
    )
    run.open()
    page.locator(".timeline .badge").focus()
    page.evaluate("() => { window.firstBadge = document.activeElement }")
    page.wait_for_function("() => !firstBadge.isConnected")
    page.keyboard.press("Enter")
    page.locator("details[open]").get_by_role("button", name="Show the log").click()
    expect(page.locator(".log")).to_have_text("of the lost pod")


def test_reader_stays_at_a_line_of_the_log(page, run):
    run.print("start-0001/rank-0.log", [f"line {number}." for number in range(1500)])
    run.print("start-0002/rank-0.log", ["the second start"])
    run.write(RUNNING)
    run.open()
    log = page.locator(".log")
    expect(log).to_contain_text("line 1499.")
    log.evaluate("log => { log.scrollTop = 0 }")
    distance = log.evaluate(SCROLL_TO_END)
    run.write(RUNNING, incarnation=2)
    expect(page.get_by_label("Log source")).to_contain_text("Start 2")
    expect(page.get_by_label("Log source")).to_have_value("1")
    page.get_by_role("button", name="Show earlier lines").click()
    expect(log).to_contain_text("line 0.")
    assert log.evaluate(SCROLL_TO_END) == pytest.approx(distance, abs=2)


def test_run_that_has_failed_of_nan(page, server, run):
    run.record(*list_losses([1, 2, 3], lambda step: (1, 1e20, 4e35)[step - 1]))
    failure = LOST_POD | {"class": "NonFinite"}
    recovered = failure | {"source": "memory", "recoverSeconds": 11}
    recovery = {"count": 1, "history": [recovered], "last": failure | {"incarnation": 2}}
    run.write(FAILED, incarnation=2, progress={"step": 4}, recovery=recovery, checkpoint={"storedSnapshotStep": 3})
    page.evaluate(_RECORD_TICKS)
    run.open()
    page.wait_for_function("() => ticks.has('4e+35')")
    expect(page.locator(".outcome.warning")).to_contain_text("the job has failed since")
    expect(get_figure(page, "Checkpoint")).to_have_text("step 3")
    page.set_viewport_size({"width": 390, "height": 900})
    page.goto(f"{server.origin}/#/")
    page.get_by_label("Filter").fill("NonFinite")
    row = page.locator("tr", has_text=run.path.name)
    expect(row).to_contain_text("not finite")
    edge = page.locator(".scroll").evaluate("table => table.getBoundingClientRect().right")
    assert row.locator("td").nth(1).evaluate("cell => cell.getBoundingClientRect().right") <= edge
    page.get_by_label("Filter").clear()
    page.set_viewport_size({"width": 1280, "height": 900})
