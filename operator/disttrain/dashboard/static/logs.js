// The end of one log: that of a pod, or that of a rank or an agent from the job's volume.

import { card, el, notice, render, toNotice } from "./dom.js";

const PODS = "";
const AGENTS = "0";
const MAX_INCARNATIONS = 200;

function getLabel(name) {
  const [, kind, number] = name.match(/^(rank|agent|stacks)-(\d+)\.(log|txt)$/) ?? [];
  return kind ? `${{ rank: "Rank", agent: "Worker", stacks: "Stacks of worker" }[kind]} ${number}` : name;
}

export class LogPanel {
  #sourceSelect = el("select", {
    ariaLabel: "Log source",
    onchange: () => this.#choose(this.#sourceSelect.value, this.#name),
  });
  #nameSelect = el("select", {
    ariaLabel: "Log",
    hidden: true,
    onchange: () => this.#choose(this.#source, this.#nameSelect.value),
  });
  #errors = el("div");
  #text = el("pre.log", { tabIndex: 0 });
  element = card("Logs", el("div.tools", this.#sourceSelect, this.#nameSelect), this.#errors, this.#text);
  #request;
  #hasPodLogs;
  #job = null;
  #source = null; // Null follows the job: its pods while they exist, or else its latest incarnation.
  #name = "";
  #loaded = null;
  #requests = 0;

  constructor(request, hasPodLogs) {
    [this.#request, this.#hasPodLogs] = [request, hasPodLogs];
  }

  setJob(job) {
    this.#job = job;
    const count = job.hasVolume ? Math.min(job.incarnation, MAX_INCARNATIONS) : 0;
    const sources = Array.from({ length: count }, (_, age) => [
      String(job.incarnation - age),
      `Start ${job.incarnation - age}`,
    ]);
    if (job.hasVolume) sources.unshift([AGENTS, "Agents"]);
    if (this.#hasPodLogs) sources.unshift([PODS, "Pods"]);
    render(this.#sourceSelect, sources, () => sources.map(([value, label]) => el("option", { value }, label)));
    this.#sourceSelect.hidden = sources.length === 0;
    if (document.activeElement !== this.#sourceSelect) this.#sourceSelect.value = this.#getSource();
  }

  showFailure(failure) {
    this.#choose(String(failure.incarnation), `rank-${failure.rank ?? 0}.log`);
    this.element.scrollIntoView({ behavior: "smooth" });
  }

  showError(error) {
    render(this.#errors, toNotice(error, "Cannot read the log", "warning"), notice);
  }

  async refresh() {
    const job = this.#job;
    const query = { incarnation: this.#getSource(), name: this.#name };
    // A log that cannot change is read once, so that the pod that reads the volume can end.
    const isCurrent = query.incarnation === AGENTS || Number(query.incarnation) === job.incarnation;
    const isGrowing = query.incarnation === PODS || !this.#hasPodLogs ? !job.hasEnded : job.isWriting && isCurrent;
    const version = JSON.stringify([query, job.incarnation, job.state, job.hasEnded]);
    if (!isGrowing && version === this.#loaded) return;
    const number = ++this.#requests;
    const log = await this.#request("log", query);
    if (number !== this.#requests) return; // The user has chosen another log in the meantime.
    this.#loaded = isGrowing ? null : version;
    render(this.#errors, null, () => null);
    render(this.#nameSelect, log.names, (names) => names.map((value) => el("option", { value }, getLabel(value))));
    Object.assign(this.#nameSelect, { hidden: log.names.length === 0, value: log.name });
    const empty =
      job.hasVolume || this.#hasPodLogs ? "There is no output." : "A local run without spec.checkpoint stores no logs.";
    this.#show(log.text || empty);
  }

  #getSource() {
    const job = this.#job;
    if (this.#source !== null) return this.#source;
    if (this.#hasPodLogs && (job.pods.length || !job.hasVolume)) return PODS;
    return job.state === "Preparing" ? AGENTS : String(job.incarnation);
  }

  #choose(source, name) {
    [this.#source, this.#name, this.#loaded] = [source, name, null];
    this.#sourceSelect.value = this.#getSource();
    this.#text.textContent = "Loading…";
    this.refresh().catch((error) => this.showError(error));
  }

  /** Show a text and follow its end, unless the user has scrolled up or is selecting a part of it. */
  #show(text) {
    const view = this.#text;
    const isSelecting = !getSelection().isCollapsed && view.contains(getSelection().anchorNode);
    const isAtEnd = view.scrollHeight - view.scrollTop - view.clientHeight < 8;
    if (view.textContent === text) return;
    if (isSelecting || !isAtEnd) {
      this.#loaded = null;
      return;
    }
    view.textContent = text;
    view.scrollTop = view.scrollHeight;
  }
}
