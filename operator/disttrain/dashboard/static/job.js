// A job's page. The status, the history and the log are polled separately, because a volume can be slow to open.

import { get, poll, watchDelay } from "./api.js";
import { CurvePanel } from "./curves.js";
import { card, el, jobPill, notice, patch, progressBar, render, statePill, table, toNotice } from "./dom.js";
import { FailureList } from "./failures.js";
import {
  NONE,
  formatAge,
  formatCount,
  formatDuration,
  formatInteger,
  formatNumber,
  formatPercent,
  formatTime,
} from "./format.js";
import { LogPanel } from "./logs.js";
import { buildTimeline } from "./timeline.js";

const STATUS_MILLISECONDS = 1000;
const FILES_MILLISECONDS = 2000;
const USAGE_MILLISECONDS = 10000; // Each request starts a process in every pod.
const GONE = { cluster: "This job was deleted.", local: "The directory of this run was moved or deleted." };
const REPLACED = {
  level: "info",
  message: "This run has replaced an earlier one in the same directory, whose log is under “Earlier runs”.",
};

export function showJob(main, source, id, signal) {
  const request = (view, query = {}) => get(`${source}/${view}`, { id, ...query }, signal);
  const [errors, heading, notices] = [el("div"), el("div.heading"), el("div.stack")];
  const [stats, timeline, workers] = [el("dl.stats"), el("div"), el("div")];
  const [stepTimes, replacement] = [el("div"), el("div")];
  const logs = new LogPanel(request, source === "cluster");
  const failures = new FailureList((failure) => logs.showFailure(failure));
  const curves = new CurvePanel((failure) => failures.reveal(failure), signal);
  const content = [
    heading,
    replacement,
    notices,
    stats,
    curves.element,
    card("Timeline", el("span.muted", "where the time went"), timeline),
    el("div.columns", card("Failures", null, failures.element), card("Workers", null, workers)),
    card("Time per step", null, stepTimes),
    curves.otherMetrics,
    logs.element,
  ];
  let shown = null;
  let usage = {};
  let isDeleted = false;

  function showHeading(job) {
    document.title = `${job.name} · ${job.state} · disttrain`;
    render(heading, [job.state, job.problems, job.integration, job.workers], () => buildHeading(job));
  }

  function showError(error) {
    isDeleted = error.status === 404 && shown !== null;
    if (!isDeleted) {
      const missing = { level: "error", message: "This job was deleted, or the address is wrong.", hint: error.message };
      return render(errors, error.status === 404 && source === "cluster" ? missing : toNotice(error), notice);
    }
    const message = `${GONE[source]} The page shows what was last known of it.`;
    render(errors, { level: "warning", message }, notice);
    const pods = shown.pods.map((pod) => ({ ...pod, status: "Deleted" }));
    show({ ...shown, state: "Deleted", problems: null, pods });
  }

  /** Poll something besides the status. If the job is gone, only the status says so. */
  function pollPart(milliseconds, refresh, onError) {
    poll(
      milliseconds,
      signal,
      () => isDeleted || refresh(),
      (error) => error.status === 404 || onError(error),
    );
  }

  async function requestHistory(...view) {
    const history = await request(...view);
    render(replacement, history.hasReplacedJob ?? false, (isReplaced) => isReplaced && notice(REPLACED));
    return history;
  }

  function show(job) {
    showHeading(job);
    render(notices, job.notices, (all) => all.map(notice));
    for (const panel of [failures, curves, logs]) panel.setJob(job);
    render(stats, listStats(job, curves.getLastLoss()), (all) => all.map(buildStat));
    render(timeline, [job.timeline, job.seconds], () => buildTimeline(job, (failure) => failures.reveal(failure)));
    patch(workers, [job.pods, job.hasEnded, usage], () => buildWorkers(job, source, usage));
    patch(stepTimes, job.progress?.stepTimes ?? [], buildStepTimes);
  }

  async function update() {
    const job = await watchDelay(request("job"), showError);
    if (shown && job.uid !== shown.uid) return dispatchEvent(new Event("hashchange")); // A new job has the same name.
    const isFirst = shown === null;
    [shown, isDeleted] = [job, false];
    if (isFirst) main.append(...content);
    render(breadcrumb, [job.uid, job.location], () => [el("a", { href: "#/" }, "Jobs"), el("span", job.location)]);
    render(errors, null, () => null);
    show(job);
    if (!isFirst) return;
    pollPart(
      FILES_MILLISECONDS,
      () => curves.refresh(requestHistory),
      (error) => curves.showError(error),
    );
    pollPart(
      FILES_MILLISECONDS,
      () => logs.refresh(),
      (error) => logs.showError(error),
    );
    pollPart(
      USAGE_MILLISECONDS,
      async () => (usage = await request("usage")),
      () => (usage = {}),
    );
  }

  const breadcrumb = document.getElementById("breadcrumb");
  render(breadcrumb, id, () => el("a", { href: "#/" }, "Jobs"));
  document.title = "disttrain";
  main.replaceChildren(errors);
  scrollTo(0, 0);
  poll(STATUS_MILLISECONDS, signal, update, showError);
}

function buildHeading(job) {
  const details = [job.integration, formatCount(job.workers, "worker"), `started ${formatTime(job.created)}`];
  return [
    el(
      "div.row",
      el("div.title", el("h1", job.name), jobPill(job)),
      el("span.muted", details.filter(Boolean).join(" · ")),
    ),
    el("code.command", { title: `${job.command}\nImage: ${job.image}` }, job.command),
  ];
}

/** Return the label, the value and the caption of each figure. */
function listStats(job, lastLoss) {
  const { progress, checkpoint } = job;
  const elapsed = Object.values(job.seconds).reduce((sum, seconds) => sum + seconds, 0);
  const remaining =
    job.state === "Running" && progress?.etaSeconds ? `about ${formatDuration(progress.etaSeconds)} left` : "";
  const hasSamples = progress?.samplesPerSecond != null;
  const speed = hasSamples ? progress.samplesPerSecond : progress?.stepsPerSecond;
  const lost = job.failures.slice(0, job.recoveries).map((failure) => failure.lostSteps);
  const isLostKnown = lost.length > 0 && !job.omittedFailures && !lost.includes(undefined);
  const totalLost = lost.reduce((a, b) => a + b, 0);
  const bound = job.failures.some((failure) => failure.stepIsLowerBound) ? "at least " : "";
  const exactness = { True: "exact", False: "not exact", Unknown: "not checked" }[job.recoveryExact];
  const savedAt = Date.parse(checkpoint?.time) / 1000;
  const savedStep = job.storedSnapshotStep ?? checkpoint?.step;
  return [
    {
      label: "Step",
      value: formatInteger(progress?.step),
      unit: progress?.totalSteps && `/ ${formatInteger(progress.totalSteps)}`,
      progress,
    },
    {
      label: "Loss",
      value: formatNumber(progress?.loss ?? lastLoss ?? job.loss),
      caption: progress?.epoch != null ? `epoch ${progress.epoch}` : "",
    },
    {
      label: "Throughput",
      value: formatNumber(speed, 3),
      caption: speed == null ? "" : hasSamples ? "samples/s" : "steps/s",
    },
    { label: "Duration", value: formatDuration(elapsed || null), caption: remaining },
    {
      label: "Goodput",
      value: formatPercent(job.goodput),
      caption: job.goodput == null ? "" : "of the time on new steps",
    },
    {
      label: "Recoveries",
      value: String(job.recoveries),
      caption: [isLostKnown && `${bound}${formatCount(totalLost, "step")} lost`, exactness].filter(Boolean).join(", "),
    },
    {
      label: "Checkpoint",
      value: savedStep != null ? `step ${formatInteger(savedStep)}` : NONE,
      caption: job.storedSnapshotStep != null ? "a stored snapshot" : savedAt ? formatAge(job.now - savedAt) : "",
    },
  ];
}

function buildStat({ label, value, unit, caption, progress }) {
  const figure = el("dd.value", value, unit ? el("small", ` ${unit}`) : null);
  return el("div", el("dt", label), figure, el("dd.muted", progressBar(progress) ?? caption));
}

function buildStepTimes(ranks) {
  if (!ranks.length) return el("p.empty", "No steps have been measured.");
  const rows = ranks.map(({ rank, dataSeconds, computeSeconds, waitSeconds }) => {
    const total = dataSeconds + computeSeconds + waitSeconds || 1;
    const format = (seconds) => `${(seconds * 1000).toFixed(1)} ms (${formatPercent(seconds / total)})`;
    return [String(rank ?? "Median of all"), ...[dataSeconds, computeSeconds, waitSeconds].map(format)];
  });
  return table([ranks[0].rank == null ? "Slowest ranks" : "Rank", "Data#", "Computing#", "Waiting for peers#"], rows);
}

function buildWorkers(job, source, usage) {
  if (!job.pods.length) return el("p.empty", job.hasEnded ? "The pods have been deleted." : "There are no pods yet.");
  const rows = job.pods.map((pod) => [
    [
      pod.name,
      el("div.muted.location", pod.groupRank === null ? "standby" : `group rank ${pod.groupRank}`),
      ...(pod.status === "Running" ? (usage[pod.name] ?? []) : []).map((line) => el("div.muted.location", line)),
    ],
    pod.node ?? (source === "local" ? "this machine" : NONE),
    statePill(pod.status),
  ]);
  return table(["Pod", "Node", "Status"], rows);
}
