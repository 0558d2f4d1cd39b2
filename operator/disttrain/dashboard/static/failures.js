// The list of a job's failures, newest first.

import { el, render } from "./dom.js";
import { formatCount, formatDuration, formatInteger, formatTime } from "./format.js";

const MIN_BADGE_DISTANCE = 0.035;
const SOURCES = {
  memory: "a snapshot in memory",
  volume: "a checkpoint",
  remote: "a checkpoint in remote storage",
  script: "the script's own checkpoint",
};
const RESPONSES = { RestartRanks: "Restart the ranks", ReplacePods: "Replace the pods", LeaveNode: "Leave the node" };
const VERDICTS = {
  Transient: "The fault was transient",
  Pod: "The fault was in the pod",
  Node: "The fault was in the node",
  Program: "The fault is in the program",
};

/** Return the job's failures, each with the `number` that marks it in the charts and the timeline. */
export function numberFailures(job) {
  return job.failures.map((failure, index) => ({ ...failure, number: job.omittedFailures + index + 1 }));
}

function summarizeFailure(failure) {
  const where = failure.rank != null ? ` on rank ${failure.rank}` : failure.pod ? ` of ${failure.pod}` : "";
  return `${failure.class}${where}${failure.step != null ? ` at step ${formatInteger(failure.step)}` : ""}`;
}

/** Create a line for each failure at `getPosition(failure)`, from 0 to 1. Close lines share one badge. */
export function createMarkers(failures, getPosition, onSelect) {
  const groups = [];
  for (const failure of failures) {
    const group = groups.at(-1);
    if (group && Math.abs(getPosition(failure) - getPosition(group[0])) < MIN_BADGE_DISTANCE) group.push(failure);
    else groups.push([failure]);
  }
  return groups.flatMap((group) => {
    const label = group.map((failure) => `Failure ${failure.number}: ${summarizeFailure(failure)}`).join("\n");
    const text = group.length > 1 ? `${group[0].number}–${group.at(-1).number}` : String(group[0].number);
    const badge = el("button.badge", { title: label, ariaLabel: label, onclick: () => onSelect(group[0]) }, text);
    const getStyle = (failure) => ({ left: `${100 * getPosition(failure)}%` });
    return group.map((failure, index) => el("div.failure-marker", { style: getStyle(failure) }, index === 0 && badge));
  });
}

/** Return what a failure has cost, and how it has ended. */
function describeOutcome(failure, job) {
  const bound = failure.stepIsLowerBound ? "at least " : "";
  const lost = failure.lostSteps != null ? `, ${bound}${formatCount(failure.lostSteps, "step")} lost` : "";
  const source = failure.source ? ` from ${SOURCES[failure.source] ?? failure.source}` : "";
  if (failure.source === "none")
    return { tone: failure.lostSteps ? "warning" : "good", text: `Started over from step 0${lost}` };
  if (failure.recoverSeconds == null) {
    if (job.failures.some(({ incarnation }) => incarnation > failure.incarnation))
      return { tone: "warning", text: `Restarted${source}${lost}, and failed again` };
    if (job.state === "Failed") return { tone: "bad", text: "Not recovered: the job has failed" };
    if (job.hasEnded || job.state === "Running") return { tone: "neutral", text: `Restarted${source}${lost}` };
    return { tone: "neutral", text: `Recovering${source}${lost}` };
  }
  const seconds = formatDuration(failure.recoverSeconds);
  if (!source) return { tone: "warning", text: `Restarted in ${seconds}; the step at which it resumed is unknown` };
  const text = `Recovered in ${seconds}${source}${lost}`;
  if (job.state === "Failed") return { tone: "warning", text: `${text}; the job has failed since` };
  if (job.recoveryExact !== "False") return { tone: "good", text };
  // The checks describe the job, and do not say in which recovery it has lost state.
  return { tone: "warning", text: `${text}; ${job.recoveries > 1 ? "this or another recovery was " : ""}not exact` };
}

function describeTolerance({ class: kind, location, message }) {
  return el("p.tolerance", el("strong", `${kind} is tolerated`), `${location ? ` at ${location}` : ""}: ${message}`);
}

export class FailureList {
  element = el("div.failures");
  #onShowLog;
  #isOpen = new Map();
  #items = new Map();

  constructor(onShowLog) {
    this.#onShowLog = onShowLog;
  }

  setJob(job) {
    const shown = [job.failures, job.omittedFailures, job.tolerances, job.state, job.recoveryExact];
    render(this.element, shown, () => {
      const failures = numberFailures(job).reverse();
      if (!failures.length && !job.tolerances.length) return el("p.empty", "No failures.");
      const omitted = `The status no longer lists ${formatCount(job.omittedFailures, "earlier failure")}.`;
      return [
        job.tolerances.map(describeTolerance),
        failures.map((failure) => this.#build(failure, job)),
        job.omittedFailures > 0 && el("p.empty", omitted),
      ];
    });
  }

  reveal(failure) {
    const item = this.#items.get(failure.number);
    item.open = true;
    item.scrollIntoView({ behavior: "smooth", block: "nearest" });
  }

  #build(failure, job) {
    const outcome = describeOutcome(failure, job);
    const details = [
      ["Pod", failure.pod],
      ["Node", failure.node],
      ["Response", RESPONSES[failure.response] ?? failure.response],
      ["Verdict", VERDICTS[failure.verdict] ?? failure.verdict],
      ["Exit code", failure.exitCode],
      ["Start", failure.incarnation || "Before the last stop"],
      ["Detected after", failure.detectSeconds != null ? formatDuration(failure.detectSeconds) : null],
      ["Resumed at step", failure.restoredStep != null ? formatInteger(failure.restoredStep) : null],
    ].filter(([, value]) => value != null);
    const title = el(
      "div.row",
      el("strong", summarizeFailure(failure)),
      el("time.muted", formatTime(failure.failedAt)),
    );
    const summary = el(
      "div",
      title,
      el("div.cause", failure.cause),
      el(`div.outcome.${outcome.tone}`, outcome.text),
    );
    const item = el(
      "details.failure",
      { open: this.#isOpen.get(failure.number) ?? (job.state === "Failed" && failure.incarnation === job.incarnation) },
      el("summary", el("span.badge", String(failure.number)), summary),
      el(
        "div.stack",
        el(
          "dl.details",
          details.map(([name, value]) => el("div", el("dt", name), el("dd", String(value)))),
        ),
        failure.obstacle && el("p", `The pods were not replaced: ${failure.obstacle}`),
        failure.fallback &&
          el("p", `Methods that were given up: ${failure.fallback}`),
        failure.traceback && el("pre.traceback", { tabIndex: 0 }, failure.traceback.trimEnd()),
        job.hasVolume && el("button", { onclick: () => this.#onShowLog(failure) }, "Show the log"),
      ),
    );
    item.addEventListener("toggle", () => this.#isOpen.set(failure.number, item.open));
    this.#items.set(failure.number, item);
    return item;
  }
}
