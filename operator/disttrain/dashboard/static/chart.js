// One curve over the steps, drawn by uPlot. Failures and checkpoints are elements on top of its canvas.

import { el, replaceChildren } from "./dom.js";
import { createMarkers } from "./failures.js";
import { formatBytes, formatCount, formatInteger, formatNumber, formatTime } from "./format.js";

const MIN_MARKER_PIXELS = 10;
const DIGIT_PIXELS = 7;
const MAX_PLOTTED_EXPONENT = 12;
const WHOLE_STEPS = Array.from({ length: 12 }, (_, power) => [1, 2, 5].map((digit) => digit * 10 ** power)).flat();

function getColor(name) {
  return getComputedStyle(document.documentElement).getPropertyValue(`--${name}`).trim();
}

/** Return the first and the last step of each run of values that are NaN or infinite, and the text of its first. */
function listNonFinite([steps, values]) {
  const runs = [];
  values.forEach((value, index) => {
    if (typeof value !== "string") return;
    if (typeof values[index - 1] === "string") runs.at(-1).last = steps[index];
    else runs.push({ first: steps[index], last: steps[index], text: value });
  });
  return runs;
}

export class Chart {
  #plot = null;
  #area = el("div.plot");
  #readout = el("span.readout");
  #markers = el("div.markers");
  #note = el("p.muted.note");
  #data = [[], []];
  #context = { failures: [], checkpoints: [], range: [0, 1] };
  #isLogarithmic = false;
  #unit = 1;
  #options;
  #observer = new ResizeObserver(() => this.#plot?.setSize(this.#measure()));

  /**
   * @param {string} title
   * @param {object} options `isMain` adds checkpoints, the numbers of failures and the scale switch. `onZoom` receives
   *     a range of steps or null, and `onSelectFailure` a failure.
   */
  constructor(title, options) {
    this.#options = options;
    const toggle = el("input", { type: "checkbox", onchange: () => this.#setLogarithmic(toggle.checked) });
    const legend = el(
      "ul.legend",
      el("li.for-failures", el("i.swatch.failure"), "Failure"),
      el("li.for-non-finite", el("i.swatch.not-finite"), "Not finite"),
      el("li.for-lost-steps", el("i.swatch.lost"), "Lost steps"),
      el("li.for-checkpoints", el("i.swatch.checkpoint"), "Checkpoint"),
      el("li", el("label", toggle, "Log scale")),
    );
    const heading = el("div.title", el("h2", { title }, title), options.isMain && this.#readout);
    const header = el("header", heading, options.isMain ? legend : this.#readout);
    this.element = el(options.isMain ? "section.card.chart.main" : "section.card.chart", header, this.#note, this.#area);
    this.#observer.observe(this.#area);
  }

  /** Show `[steps, values]` with the `failures` and `checkpoints` of `context`, over its `range` of steps. */
  update(data, context) {
    [this.#data, this.#context] = [data, context];
    let values = data[1].map((value) => (typeof value === "string" ? null : value));
    const hidden = this.#isLogarithmic ? values.filter((value) => value !== null && value <= 0).length : 0;
    this.#note.textContent = hidden ? `A log scale cannot show the ${formatCount(hidden, "point")} at or below zero.` : "";
    // The exponents go on a linear scale, because uPlot's logarithmic one takes many seconds for very small values.
    if (this.#isLogarithmic) values = values.map((value) => (value > 0 ? Math.log10(value) : null));
    // uPlot finds no ticks for huge values, so those are plotted in a larger unit.
    const exponent = Math.floor(Math.log10(values.reduce((largest, value) => Math.max(largest, Math.abs(value)), 1)));
    this.#unit = exponent > MAX_PLOTTED_EXPONENT ? 10 ** exponent : 1;
    values = values.map((value) => value && value / this.#unit);
    this.#plot ??= new uPlot(this.#configure(), [data[0], values], this.#area);
    this.#plot.setData([data[0], values]);
    this.#area.ariaLabel = `${data[0].length} points from step ${data[0][0]} to step ${data[0].at(-1)}`;
    this.#showValue(this.#plot.cursor.idx);
  }

  destroy() {
    this.#observer.disconnect();
    this.#plot?.destroy();
    this.element.remove();
  }

  #setLogarithmic(isLogarithmic) {
    this.#isLogarithmic = isLogarithmic;
    this.#plot?.destroy();
    this.#plot = null;
    this.update(this.#data, this.#context);
  }

  #measure() {
    return { width: this.#area.clientWidth, height: this.#area.clientHeight };
  }

  #configure() {
    const { isMain, onZoom } = this.#options;
    const axis = {
      stroke: () => getColor("muted"),
      font: `11px ${getComputedStyle(document.body).fontFamily}`,
      ticks: { show: false },
    };
    const formatTicks = (format) => (_, ticks) => ticks.map((tick) => (tick == null ? "" : format(tick)));
    const zoom = (plot) => {
      const { left, width } = plot.select;
      if (width > 0) onZoom([plot.posToVal(left, "x"), plot.posToVal(left + width, "x")]);
      plot.setSelect({ left: 0, width: 0 }, false);
    };
    const attach = (plot) => {
      plot.over.append(this.#markers);
      plot.over.addEventListener("dblclick", () => onZoom(null));
    };
    return {
      ...this.#measure(),
      padding: [isMain ? 22 : 8, 16, 0, 0],
      legend: { show: false },
      cursor: {
        y: false,
        drag: { x: true, setScale: false, dist: 4 },
        sync: { key: "steps", filters: { pub: (type) => type === "mousemove" || type === "mouseleave" } },
      },
      scales: { x: { time: false, range: () => this.#context.range } },
      axes: [
        {
          ...axis,
          size: isMain ? 32 : 24,
          gap: isMain ? 14 : 6,
          space: 70,
          incrs: WHOLE_STEPS,
          grid: { show: false },
          values: formatTicks(formatInteger),
        },
        {
          ...axis,
          size: (_, labels) => Math.max(54, ...(labels ?? []).map((label) => 16 + DIGIT_PIXELS * label.length)),
          space: isMain ? 40 : 24,
          grid: { stroke: () => getColor("grid"), width: 1 },
          values: formatTicks((tick) =>
            this.#isLogarithmic ? formatNumber(10 ** tick, 3) : formatNumber(tick * this.#unit),
          ),
        },
      ],
      series: [
        {},
        {
          stroke: () => getColor("accent"),
          width: isMain ? 2 : 1.5,
          points: { size: 4, space: 14, fill: () => getColor("accent") },
        },
      ],
      hooks: {
        init: [attach],
        draw: [(plot) => this.#drawMarkers(plot)],
        setCursor: [(plot) => this.#showValue(plot.cursor.idx)],
        setSelect: [zoom],
      },
    };
  }

  #showValue(cursorIndex) {
    // The figures above the main chart already show its latest value.
    if (cursorIndex == null && this.#options.isMain) return this.#readout.replaceChildren("by step");
    const [steps, values] = this.#data;
    const index = Math.min(cursorIndex ?? Infinity, steps.length - 1);
    this.#readout.replaceChildren(el("strong", formatNumber(values[index])), ` at step ${formatInteger(steps[index])}`);
  }

  #drawMarkers(plot) {
    const {
      failures,
      checkpoints,
      range: [min, max],
    } = this.#context;
    const toPixel = (step) => plot.valToPos(Math.min(max, Math.max(min, step)), "x");
    const isVisible = ({ step }) => step >= min && step <= max;
    const markers = [];
    for (const failure of failures.filter(({ lostSteps, step }) => lostSteps > 0 && step != null)) {
      const left = toPixel(failure.step - failure.lostSteps);
      markers.push(el("div.lost-steps", { style: { left: `${left}px`, width: `${toPixel(failure.step) - left}px` } }));
    }
    for (const { first, last, text } of listNonFinite(this.#data).filter((run) => run.last >= min && run.first <= max)) {
      const title = `${text} from step ${formatInteger(first)} to step ${formatInteger(last)}`;
      const style = { left: `${toPixel(first)}px`, width: `${toPixel(last) - toPixel(first)}px` };
      markers.push(el("div.non-finite", { role: "img", ariaLabel: title, style }));
    }
    const getPosition = ({ step }) => (step - min) / (max - min);
    markers.push(...createMarkers(failures.filter(isVisible), getPosition, this.#options.onSelectFailure));
    let previous = Infinity;
    for (const checkpoint of this.#options.isMain ? checkpoints.filter(isVisible).reverse() : []) {
      if (previous - toPixel(checkpoint.step) < MIN_MARKER_PIXELS) continue;
      previous = toPixel(checkpoint.step);
      const size = checkpoint.bytes ? `, ${formatBytes(checkpoint.bytes)}` : "";
      const title = `Checkpoint of step ${formatInteger(checkpoint.step)}${size}, ${formatTime(checkpoint.time)}`;
      markers.push(el("div.checkpoint-marker", { title, style: { left: `${previous}px` } }));
    }
    replaceChildren(this.#markers, markers);
  }
}
