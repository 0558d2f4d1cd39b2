// One log: that of a pod, or that of a rank or an agent from the job's volume. The server selects and searches its lines.

import { card, el, notice, render, toNotice } from "./dom.js";
import { formatInteger } from "./format.js";

const [PODS, AGENTS, EARLIER] = ["pods", "agents", "earlier"];
const MAX_INCARNATIONS = 200;
const [FIRST_LINES, MAX_LINES] = [1000, 100000];
const SEARCH_MILLISECONDS = 300;
const KINDS = { rank: "Rank", agent: "Worker", stacks: "Stacks of worker" };

function getLabel(name) {
  const pattern = /^(?:start-(\d+)\/)?(rank|agent|stacks)-(\d+)(?:\.([0-9a-f]{8}))?\.(?:log|txt)(\.1)?$/;
  const [, start, kind, number, pod, rotated] = name.match(pattern) ?? [];
  if (!kind) return name;
  const parts = [start && `Start ${Number(start)}`, `${KINDS[kind]} ${number}`, pod, rotated && "older part"];
  return parts.filter(Boolean).join(", ");
}

export class LogPanel {
  #sourceSelect = el("select", {
    ariaLabel: "Log source",
    onchange: () => this.#choose(this.#sourceSelect.value, null),
  });
  #nameSelect = el("select", {
    ariaLabel: "Log",
    hidden: true,
    onchange: () => this.#choose(this.#source, this.#nameSelect.value),
  });
  #search = el("input", {
    type: "search",
    placeholder: "Search the whole log",
    ariaLabel: "Search the log",
    oninput: () => {
      clearTimeout(this.#searchTimer);
      this.#searchTimer = setTimeout(() => this.#choose(this.#source, this.#name), SEARCH_MILLISECONDS);
    },
  });
  #downloadButton = el("button", { onclick: () => this.#download().catch((error) => this.showError(error)) }, "Download");
  #errors = el("div");
  #range = el("div.row.muted.log-range");
  #text = el("pre.log", { tabIndex: 0 });
  element = card(
    "Logs",
    el("div.tools", this.#search, this.#sourceSelect, this.#nameSelect, this.#downloadButton),
    this.#errors,
    this.#range,
    this.#text,
  );
  #request;
  #hasPodLogs;
  #job = null;
  #source = null; // Null follows the job: its pods while they exist, or else its latest incarnation.
  #name = null; // Null stands for the rank that has failed, or else the first.
  #lines = FIRST_LINES;
  #searchText = "";
  #searchTimer = null;
  #loaded = null;
  #shown = null; // The source and the name of the log in `#text`.
  #lastText = "";
  #distanceFromEnd = 0;
  #requests = 0;

  constructor(request, hasPodLogs) {
    [this.#request, this.#hasPodLogs] = [request, hasPodLogs];
  }

  setJob(job) {
    // A reader who has scrolled up stays in that log when the job restarts.
    if (this.#shown && !this.#isAtEnd()) [this.#source, this.#name] = this.#shown;
    this.#job = job;
    const count = job.hasVolume ? Math.min(job.incarnation, MAX_INCARNATIONS) : 0;
    const sources = Array.from({ length: count }, (_, age) => [
      String(job.incarnation - age),
      `Start ${job.incarnation - age}`,
    ]);
    if (job.hasVolume) sources.unshift([AGENTS, "Agents"]);
    if (job.hasVolume) sources.push([EARLIER, "Earlier runs"]);
    if (this.#hasPodLogs) sources.unshift([PODS, "Pods"]);
    render(this.#sourceSelect, sources, () => sources.map(([value, label]) => el("option", { value }, label)));
    this.#sourceSelect.hidden = sources.length === 0;
    if (document.activeElement !== this.#sourceSelect) this.#sourceSelect.value = this.#getSource();
  }

  showFailure(failure) {
    this.#search.value = "";
    this.#choose(failure.incarnation ? String(failure.incarnation) : EARLIER, `rank-${failure.logRank}`);
    this.element.scrollIntoView({ behavior: "smooth" });
  }

  showError(error) {
    if (this.#shown === null) this.#text.textContent = this.#lastText;
    const gone = { level: "warning", message: "The job no longer exists, so this is the log that was read last." };
    render(this.#errors, error.status === 404 ? gone : toNotice(error, "Cannot read the log", "warning"), notice);
  }

  async refresh() {
    const job = this.#job;
    const query = { ...this.#selectLog(), lines: this.#lines, search: this.#searchText };
    // A log that cannot change is read once, so that the pod that reads the volume can end.
    const isCurrent = query.source === AGENTS || Number(query.source) === job.incarnation;
    const isGrowing = query.source === PODS || !this.#hasPodLogs ? !job.hasEnded : job.isWriting && isCurrent;
    // A search or a long part may read the whole file, so it is not repeated every few seconds.
    const isFollowing = isGrowing && query.source !== EARLIER && !query.search && query.lines === FIRST_LINES;
    const version = JSON.stringify([query, job.incarnation, job.state, job.hasEnded]);
    if (!isFollowing && version === this.#loaded) return;
    this.#loaded = isFollowing ? null : version;
    const number = ++this.#requests;
    const log = await this.#request("log", query).catch((error) => {
      this.#loaded = null;
      throw error;
    });
    if (number !== this.#requests) return; // The user has chosen another log in the meantime.
    render(this.#errors, null, () => null);
    render(this.#nameSelect, log.names, (names) => names.map((value) => el("option", { value }, getLabel(value))));
    Object.assign(this.#nameSelect, { hidden: log.names.length === 0, value: log.name });
    this.#downloadButton.hidden = log.names.length === 0;
    const isPaused = isGrowing && !isFollowing && query.source !== EARLIER;
    render(this.#range, [log.isCut, query, isPaused], () => this.#buildRange(log.isCut, query, isPaused));
    this.#show(log.text || this.#describeEmptyLog(query), [query.source, log.name]);
  }

  #describeEmptyLog({ source, search }) {
    if (search) return "No line contains this text.";
    if (source === EARLIER) return "No earlier run has left a log in this directory.";
    if (this.#job.hasVolume || this.#hasPodLogs) return "There is no output.";
    return "A local run without spec.checkpoint stores no logs.";
  }

  #buildRange(isCut, { lines, search }, isPaused) {
    const cut = `Only the last ${formatInteger(lines)} ${search ? "matching " : ""}lines are shown.`;
    const sentences = [isCut && cut, isCut && lines === MAX_LINES && "The download has all."];
    sentences.push(isPaused && "New lines are not added.");
    const more = () => this.#choose(this.#source, this.#name, 10 * lines);
    const follow = () => {
      this.#search.value = "";
      this.#choose(this.#source, this.#name);
    };
    if (!isCut && !isPaused) return null;
    return [
      el("span", sentences.filter(Boolean).join(" ")),
      el(
        "div.tools",
        isCut && lines < MAX_LINES && el("button", { onclick: more }, "Show earlier lines"),
        isPaused && el("button", { onclick: follow }, "Follow the log"),
      ),
    ];
  }

  async #download() {
    const log = await this.#request("log", { ...this.#selectLog(), lines: "all" });
    const href = URL.createObjectURL(new Blob([log.text, "\n"], { type: "text/plain" }));
    const name = log.name.replace("/", "-").replace(/\.log$/, "");
    el("a", { href, download: `${name.startsWith(this.#job.name) ? "" : `${this.#job.name}-`}${name}.log` }).click();
    URL.revokeObjectURL(href);
  }

  /** Return the source and the name of the log. The other ranks of a failed start only tell that they have lost a peer. */
  #selectLog() {
    const source = this.#getSource();
    const incarnation = source === PODS ? this.#job.incarnation : Number(source);
    const failure = this.#job.failures.find((each) => each.incarnation === incarnation);
    const failed = source === PODS ? failure?.pod : `rank-${failure?.logRank ?? 0}`;
    return { source, name: this.#name ?? failed ?? "" };
  }

  #getSource() {
    const job = this.#job;
    if (this.#source !== null) return this.#source;
    if (this.#hasPodLogs && (job.pods.length || !job.hasVolume)) return PODS;
    return job.state === "Preparing" ? AGENTS : String(job.incarnation);
  }

  #choose(source, name, lines = FIRST_LINES) {
    [this.#source, this.#name, this.#lines, this.#loaded] = [source, name, lines, null];
    this.#searchText = this.#search.value;
    this.#sourceSelect.value = this.#getSource();
    this.#distanceFromEnd = lines > FIRST_LINES ? this.#measureDistanceFromEnd() : 0;
    [this.#shown, this.#text.textContent] = [null, "Loading…"];
    this.refresh().catch((error) => this.showError(error));
  }

  #measureDistanceFromEnd() {
    return this.#text.scrollHeight - this.#text.scrollTop - this.#text.clientHeight;
  }

  #isAtEnd() {
    return this.#measureDistanceFromEnd() < 8;
  }

  /** Show the text of a log and follow its end, unless the user has scrolled up in it or is selecting a part of it. */
  #show(text, log) {
    const view = this.#text;
    const isSelecting = !getSelection().isCollapsed && view.contains(getSelection().anchorNode);
    const isSameLog = String(log) === String(this.#shown);
    this.#shown = log;
    if (view.textContent === text) return;
    if (isSameLog && (isSelecting || !this.#isAtEnd())) {
      this.#loaded = null;
      return;
    }
    view.textContent = this.#lastText = text;
    view.scrollTop = view.scrollHeight - view.clientHeight - this.#distanceFromEnd;
    this.#distanceFromEnd = 0;
  }
}
