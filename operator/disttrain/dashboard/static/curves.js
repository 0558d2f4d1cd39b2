// The charts of a job. They show the history on the volume or, without one, the statuses that this page has seen.

import { Chart } from "./chart.js";
import { card, el, notice, render, table, toNotice } from "./dom.js";
import { numberFailures } from "./failures.js";
import { formatInteger, formatNumber } from "./format.js";

const TITLES = new Map([
  ["loss", "Loss"],
  ["samplesPerSecond", "Samples per second"],
  ["stepsPerSecond", "Steps per second"],
]);
const TOP_CHARTS = 3;
const SAMPLED = "The curves have only the points that this page has seen since it was opened.";

/** Order the metrics by interest: the loss, evaluations, the speed, and then the others. */
function sortMetrics(names) {
  const getOrder = (name) => (name === "loss" ? 0 : /^(eval|val|test)|acc/i.test(name) ? 1 : TITLES.has(name) ? 2 : 3);
  const shown = names.filter((name) => name !== "stepsPerSecond" || !names.includes("samplesPerSecond"));
  return shown.sort((a, b) => getOrder(a) - getOrder(b) || a.localeCompare(b));
}

export class CurvePanel {
  #notices = el("div");
  #tools = el("div.row.tools");
  #top = el("div.charts.top");
  #others = el("div.charts");
  #values = el("div");
  element = el("div.stack", this.#notices, this.#tools, this.#top);
  otherMetrics = el("div.stack", this.#others, this.#values);
  #charts = new Map();
  #layout = null;
  #drawn = null;
  #job = null;
  #calls = null;
  #error = null;
  #sampled = new Map();
  #selectedCall = null;
  #zoom = null;
  #onSelectFailure;

  constructor(onSelectFailure, signal) {
    this.#onSelectFailure = onSelectFailure;
    const redraw = () => {
      this.#drawn = null;
      this.#draw();
    };
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", redraw, { signal });
    signal.addEventListener("abort", () => this.#charts.forEach((chart) => chart.destroy()));
  }

  setJob(job) {
    this.#job = job;
    const { step, metrics, loss, samplesPerSecond, stepsPerSecond } = job.progress ?? {};
    for (const [name, value] of Object.entries({ ...metrics, loss, samplesPerSecond, stepsPerSecond })) {
      if (value == null) continue;
      const points = (this.#sampled.get(name) ?? []).filter((point) => point[0] < step);
      this.#sampled.set(name, [...points, [step, value]]);
    }
    this.#draw();
  }

  async refresh(request) {
    this.#calls = this.#job.hasVolume ? (await request("history")).calls : [];
    this.#error = null;
    this.#draw();
  }

  showError(error) {
    this.#error = error;
    this.#draw();
  }

  /** Return the last loss in the history, which unlike the status can say that it is NaN. */
  getLastLoss() {
    const call = this.#calls?.at(-1);
    return call && this.#getSeries(call).get("loss")?.[1].at(-1);
  }

  /** Return the curves of a call. A job that has failed never repeats its lost steps, so they are shown too. */
  #getSeries(call) {
    const series = new Map(Object.entries(call.series));
    for (const [name, undone] of this.#job.state === "Failed" ? Object.entries(call.undone) : []) {
      const kept = series.get(name) ?? [[], []];
      series.set(name, [kept[0].concat(undone[0]), kept[1].concat(undone[1])]);
    }
    return series;
  }

  /** Return the curves of the selected call, or else those from the statuses. */
  #select() {
    const failures = numberFailures(this.#job);
    const calls = this.#calls ?? [];
    const call = calls.find(({ call }) => call === this.#selectedCall) ?? calls.at(-1);
    if (call) {
      const isInCall = ({ incarnation }) => calls.length === 1 || call.incarnations.includes(incarnation);
      return {
        series: this.#getSeries(call),
        hasUndone: this.#job.state === "Failed" && "loss" in call.undone,
        checkpoints: call.checkpoints,
        failures: failures.filter(isInCall),
        call: call.call,
      };
    }
    const series = [...this.#sampled].map(([name, points]) => [
      name,
      [0, 1].map((axis) => points.map((point) => point[axis])),
    ]);
    const saved = this.#job.checkpoint;
    return {
      series: new Map(series),
      checkpoints: saved ? [{ ...saved, time: Date.parse(saved.time) / 1000 }] : [],
      failures,
    };
  }

  #listNotices(curves) {
    const job = this.#job;
    const isSampled = curves.call === undefined;
    if (this.#error) {
      const problem = toNotice(this.#error, "Cannot read the history", "warning");
      return [{ ...problem, hint: [problem.hint, isSampled && SAMPLED].filter(Boolean).join(". ") }];
    }
    if (curves.hasUndone)
      return [{ level: "info", message: "The curves end with steps of an earlier start, which the last start did not report." }];
    if (!job.progress) return [];
    if (!job.hasVolume)
      return [{ level: "info", message: `The job has no checkpoint volume for its history. ${SAMPLED}` }];
    if (this.#calls === null) return [{ level: "info", message: "Reading the history from the job's volume…" }];
    if (job.integration !== "Script" || curves.series.has("loss")) return [];
    return [
      {
        level: "info",
        message: "This script is only observed, so its loss is unknown.",
      },
    ];
  }

  #draw() {
    if (!this.#job) return;
    const curves = this.#select();
    render(this.#notices, this.#listNotices(curves), (all) => all.map(notice));
    render(this.#tools, [this.#calls?.map(({ call }) => call), curves.call, this.#zoom], () =>
      this.#buildTools(curves.call),
    );

    // A metric with a single point, such as a final result, is not a curve.
    const names = sortMetrics([...curves.series.keys()]);
    const charted = names.filter((name) => name === "loss" || curves.series.get(name)[0].length > 1);
    const values = names
      .filter((name) => !charted.includes(name))
      .map((name) => {
        const [[step], [value]] = curves.series.get(name);
        return [TITLES.get(name) ?? name, formatNumber(value), formatInteger(step)];
      });
    render(
      this.#values,
      values,
      () => values.length > 0 && card("Other values", null, table(["Name", "Value#", "Step#"], values)),
    );
    this.#arrange(charted);

    const steps = charted.flatMap((name) => [curves.series.get(name)[0][0], curves.series.get(name)[0].at(-1)]);
    steps.push(...[...curves.failures, ...curves.checkpoints.slice(-1)].map(({ step }) => step ?? 0));
    const range = this.#zoom ?? [0, Math.max(1, ...steps)];
    const key = JSON.stringify([
      charted,
      range,
      curves.call,
      curves.failures,
      curves.checkpoints.length,
      [...curves.series.values()].map(([, y]) => [y.length, y.at(-1)]),
    ]);
    if (key === this.#drawn) return;
    this.#drawn = key;
    for (const [name, chart] of this.#charts) chart.update(curves.series.get(name), { ...curves, range });
  }

  #arrange(names) {
    const layout = JSON.stringify([names, names.length === 0 && this.#job.hasEnded]);
    if (layout === this.#layout) return;
    this.#layout = layout;
    const main = this.#charts.keys().next().value;
    const previous = this.#charts;
    this.#charts = new Map();
    const options = {
      onSelectFailure: this.#onSelectFailure,
      onZoom: (range) => this.#setView(this.#selectedCall, range),
    };
    names.forEach((name, index) => {
      const kept = (name === main) === (index === 0) ? previous.get(name) : undefined;
      this.#charts.set(name, kept ?? new Chart(TITLES.get(name) ?? name, { ...options, isMain: index === 0 }));
    });
    for (const [name, chart] of previous) if (this.#charts.get(name) !== chart) chart.destroy();
    const elements = [...this.#charts.values()].map((chart) => chart.element);
    const message = this.#job.hasEnded ? "The job has reported no curves." : "Curves appear after the first steps.";
    this.#top.replaceChildren(
      ...(names.length ? elements.slice(0, TOP_CHARTS) : [card("Loss", null, el("p.empty", message))]),
    );
    this.#others.replaceChildren(...elements.slice(TOP_CHARTS));
  }

  #setView(call, zoom) {
    [this.#selectedCall, this.#zoom] = [call, zoom];
    this.#draw();
  }

  #buildTools(shownCall) {
    const options = (this.#calls ?? []).map(({ call }) =>
      el("option", { value: call, selected: call === shownCall }, `Training call ${call}`),
    );
    const select = el(
      "select",
      { ariaLabel: "Training call", onchange: () => this.#setView(Number(select.value), null) },
      options,
    );
    const reset = el("button", { onclick: () => this.#setView(this.#selectedCall, null) }, "Reset zoom");
    return [options.length > 1 && select, this.#zoom && reset];
  }
}
