// The job list: one table for the cluster and one for local runs. Each is polled by itself, so neither delays the other.

import { get, poll, watchDelay } from "./api.js";
import { card, el, jobPill, notice, patch, progressBar, render, table, toNotice } from "./dom.js";
import { NONE, formatAge, formatNumber, formatPercent, formatSteps } from "./format.js";

const POLL_MILLISECONDS = 2000;
const COLUMNS = ["Name", "State", "Step", "Loss#", "Workers#", "Recoveries#", "Goodput#", "Started#"];
const EMPTY = {
  cluster: ["There are no jobs. Start one with ", el("code", "disttrain run -- python train.py"), "."],
  local: [
    "There are no runs in ./disttrain-runs. Start one with ",
    el("code", "disttrain run --local -- python train.py"),
    ".",
  ],
};

let filterText = ""; // It stays while the user looks at a job.

export async function showJobList(main, signal) {
  document.title = "Jobs · disttrain";
  render(document.getElementById("breadcrumb"), null, () => null);
  const filter = el("input", { type: "search", placeholder: "Filter by name, state or reason", ariaLabel: "Filter" });
  filter.value = filterText;
  filter.addEventListener("input", () => (filterText = filter.value));
  const errors = el("div");
  main.replaceChildren(el("div.heading.row", el("h1", "Jobs"), filter), errors);
  try {
    const about = await watchDelay(get("about", {}, signal), (error) => render(errors, toNotice(error), notice));
    errors.remove();
    if (about.cluster) main.append(createSection("cluster", "Cluster", about.cluster, filter, signal));
    main.append(createSection("local", "Local runs", "this machine", filter, signal));
  } catch (error) {
    if (!signal.aborted) main.replaceChildren(notice(toNotice(error)));
  }
}

function createSection(source, title, scope, filter, signal) {
  const [errors, body] = [el("div"), el("div", el("p.empty", "Loading…"))];
  let jobs = null;

  function draw() {
    if (jobs === null) return;
    const text = filter.value.trim().toLowerCase();
    const getWords = (job) => [job.name, job.state, job.location, job.problems, ...job.reasons].join(" ");
    const matches = jobs.filter((job) => getWords(job).toLowerCase().includes(text));
    const rows = matches.map(({ now, seconds, ...job }) => ({
      ...job,
      age: job.created ? formatAge(now - job.created) : NONE,
    }));
    patch(body, [rows, jobs.length], () => {
      if (rows.length)
        return table(
          COLUMNS,
          rows.map((job) => buildRow(source, job)),
        );
      return el("p.empty", jobs.length ? "Nothing matches the filter." : EMPTY[source]);
    });
  }

  function showError(error) {
    render(errors, toNotice(error), notice);
    if (jobs === null) body.replaceChildren();
  }

  async function update() {
    const answer = await watchDelay(get(`${source}/jobs`, {}, signal), showError);
    jobs = answer.jobs.sort((a, b) => b.created - a.created);
    render(errors, null, () => null);
    draw();
  }

  filter.addEventListener("input", draw);
  poll(POLL_MILLISECONDS, signal, update, showError);
  const section = card(title, el("span.muted", scope), errors, body);
  section.classList.add("jobs");
  return section;
}

function buildRow(source, job) {
  return [
    [
      el("a", { href: `#/${source}/${job.id}` }, job.name),
      el("div.muted.location", { title: job.location }, job.location),
    ],
    jobPill(job),
    [formatSteps(job.progress), progressBar(job.progress)],
    formatNumber(job.loss),
    String(job.workers),
    String(job.recoveries),
    formatPercent(job.goodput),
    job.age,
  ];
}
