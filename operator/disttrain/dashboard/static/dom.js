// Builds elements. Strings always become text nodes, so that a log or a traceback can never be parsed as HTML.

/** Create an element from a tag with classes, such as `div.card`. Children that are null or false are left out. */
export function el(selector, ...children) {
  const [tag, ...classes] = selector.split(".");
  const element = document.createElement(tag);
  element.classList.add(...classes);
  if (children[0]?.constructor === Object) {
    const { style, ...properties } = children.shift();
    Object.assign(element, properties);
    Object.assign(element.style, style);
  }
  element.append(...compact(children));
  return element;
}

function compact(children) {
  return children.flat(Infinity).filter((child) => child != null && child !== false);
}

const rendered = new WeakMap();

/** Replace an element's children, unless `data` is unchanged. That keeps the user's selection and focus. */
export function render(element, data, build) {
  const key = JSON.stringify(data);
  if (rendered.get(element) === key) return;
  rendered.set(element, key);
  replaceChildren(element, compact([build(data)]));
}

/** Replace an element's children. If one has the focus, that moves to its successor with the same label. */
export function replaceChildren(element, children) {
  const label = element.contains(document.activeElement) ? document.activeElement.ariaLabel : null;
  element.replaceChildren(...children);
  if (!label) return;
  [...element.querySelectorAll("[aria-label]")].find((each) => each.ariaLabel === label)?.focus({ preventScroll: true });
}

/** Like `render`, but change the elements in place, which keeps their scroll position. They must have no handlers. */
export function patch(element, data, build) {
  const key = JSON.stringify(data);
  if (rendered.get(element) === key) return;
  rendered.set(element, key);
  const link = element.contains(document.activeElement) ? document.activeElement.href : undefined;
  patchChildren(element, compact([build(data)]));
  if (link && document.activeElement.href !== link) {
    // Its row has moved.
    [...element.querySelectorAll("a")].find(({ href }) => href === link)?.focus({ preventScroll: true });
  }
}

function patchChildren(parent, children) {
  children.forEach((child, index) => {
    const old = parent.childNodes[index];
    if (!old) return parent.append(child);
    if (old.isEqualNode(child)) return;
    const hasSameAttributes = old.cloneNode().isEqualNode(child.cloneNode());
    if (hasSameAttributes) patchChildren(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

export function card(title, tools, ...content) {
  return el("section.card", el("header", el("h2", title), tools), content);
}

export function notice({ level, reason, message, hint }) {
  const text = [reason ? el("strong", `${reason}: `) : null, message, hint ? el("div.muted", hint) : null];
  return el(`div.notice.${level}`, { role: level === "error" ? "alert" : "status" }, text);
}

export function toNotice(error, reason = "", level = "error") {
  const message = reason ? error.message : error.message.replace(/^./, (first) => first.toUpperCase());
  return { level, reason, message, hint: error.hint };
}

const TONES = {
  active: ["Running", "Uploading"],
  good: ["Succeeded", "Completed"],
  neutral: [
    "Pending", "Queued", "Starting", "Preparing", "Suspending", "Suspended", "Deleting", "ContainerCreating", "Gone",
    "Deleted",
  ],
  bad: ["Failed", "NonFiniteWeights"],
};

export function statePill(state) {
  return el(`span.pill.${Object.keys(TONES).find((tone) => TONES[tone].includes(state)) ?? "warning"}`, state);
}

/** Create the pill of a job's state. A problem with its result keeps a job that has succeeded from being green. */
export function jobPill({ state, problems }) {
  if (!problems || problems === state) return statePill(state);
  const tone = TONES.bad.includes(state) ? "bad" : "warning";
  return el(`span.pill.${tone}`, `${state} (${problems.replaceAll(",", ", ")})`);
}

export function progressBar(progress) {
  if (!progress?.totalSteps) return null;
  return el(
    "div.bar",
    el("div", { style: { width: `${Math.min(100, (100 * progress.step) / progress.totalSteps)}%` } }),
  );
}

/** Create a table. A column whose name ends with `#` is numeric. */
export function table(columns, rows) {
  const cell = (tag, index, content) => el(columns[index].endsWith("#") ? `${tag}.number` : tag, content);
  const head = el(
    "tr",
    columns.map((name, index) => cell("th", index, name.replace(/#$/, ""))),
  );
  const body = rows.map((row) =>
    el(
      "tr",
      row.map((content, index) => cell("td", index, content)),
    ),
  );
  return el("div.scroll", el("table", el("thead", head), el("tbody", body)));
}
