// The timeline of a job, and the total time of each category.

import { el } from "./dom.js";
import { createMarkers, numberFailures } from "./failures.js";
import { formatDuration, formatPercent, formatTime } from "./format.js";

const CATEGORIES = {
  queued: "Queued",
  starting: "Starting",
  productive: "Training",
  checkpointStall: "Waiting for checkpoints",
  stalled: "Stalled",
  detecting: "Detecting failures",
  recovering: "Recovering",
  recomputing: "Repeating lost steps",
  suspended: "Suspended",
};

export function buildTimeline(job, onSelectFailure) {
  const total = Object.values(job.seconds).reduce((sum, seconds) => sum + seconds, 0);
  if (!total) return el("p.empty", "The job has not started yet.");
  const totals = Object.keys(CATEGORIES)
    .filter((category) => job.seconds[category])
    .map((category) => {
      const seconds = job.seconds[category];
      const figures = [el("strong", formatDuration(seconds)), el("span.muted", formatPercent(seconds / total))];
      return el("li", el(`i.swatch.${category}`), CATEGORIES[category], figures);
    });
  return [job.timeline.length > 0 && buildIntervals(job, total, onSelectFailure), el("ul.legend.totals", totals)];
}

function buildIntervals(job, total, onSelectFailure) {
  const [start, end] = [job.timeline[0].start, job.timeline.at(-1).end];
  const toPercent = (seconds) => `${(100 * seconds) / (end - start || 1)}%`;
  const intervals = job.timeline.map(({ category, start: from, end: to }) => {
    const title = `${CATEGORIES[category]}: ${formatDuration(to - from)} from ${formatTime(from)}`;
    return el(`div.interval.${category}`, {
      title,
      style: { left: toPercent(from - start), width: toPercent(to - from) },
    });
  });
  const failures = numberFailures(job).filter(({ failedAt }) => failedAt >= start);
  const getPosition = ({ failedAt }) => Math.min(1, (failedAt - start) / (end - start || 1));
  const markers = createMarkers(failures, getPosition, onSelectFailure);
  const isPartial = total > 1.01 * (end - start) + 1;
  return [
    el(markers.length ? "div.timeline.marked" : "div.timeline", el("div.intervals", intervals), markers),
    el(
      "div.row.muted.axis",
      el("span", formatTime(start)),
      isPartial && el("span", "Only the totals include earlier intervals."),
      el("span", formatTime(end)),
    ),
  ];
}
