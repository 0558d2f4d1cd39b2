// Formats figures. An unknown figure is shown as a dash, and never as zero.

export const NONE = "–";

export function formatNumber(value, digits = 4) {
  if (value == null) return NONE;
  if (typeof value === "string") return value; // JSON has no NaN and no infinity.
  const size = Math.abs(value);
  if (size !== 0 && (size < 1e-3 || size >= 1e9)) return Number(value.toPrecision(digits)).toExponential();
  if (size >= 10 ** (digits - 1)) return formatInteger(value);
  return value.toLocaleString("en-US", { maximumSignificantDigits: digits });
}

export function formatInteger(value) {
  return value == null ? NONE : Math.round(value).toLocaleString("en-US");
}

export function formatPercent(ratio) {
  return ratio == null ? NONE : `${(100 * ratio).toFixed(1)}%`;
}

export function formatDuration(seconds) {
  if (seconds == null) return NONE;
  if (seconds < 1) return `${Math.max(0, Math.round(1000 * seconds))} ms`;
  if (seconds < 10) return `${seconds.toFixed(1)} s`;
  const total = Math.round(seconds);
  if (total < 60) return `${total} s`;
  if (total < 3600) return `${Math.floor(total / 60)} min ${total % 60} s`;
  if (total < 86400) return `${Math.floor(total / 3600)} h ${Math.floor(total / 60) % 60} min`;
  return `${Math.floor(total / 86400)} d ${Math.floor(total / 3600) % 24} h`;
}

export function formatAge(seconds) {
  const [size, unit] = [
    [86400, "d"],
    [3600, "h"],
    [60, "min"],
  ].find(([size]) => seconds >= size) ?? [1, "s"];
  return `${Math.max(0, Math.floor(seconds / size))} ${unit} ago`;
}

/** Format a time in seconds since the epoch, with its date unless that is today. */
export function formatTime(seconds) {
  if (seconds == null) return NONE;
  const moment = new Date(1000 * seconds);
  const time = moment.toLocaleTimeString("en-GB");
  if (moment.toDateString() === new Date().toDateString()) return time;
  return `${moment.toLocaleDateString("en-US", { month: "short", day: "numeric" })}, ${time}`;
}

export function formatBytes(bytes) {
  const power = Math.min(4, Math.floor(Math.log10(Math.max(1, bytes)) / 3));
  return `${formatNumber(bytes / 1000 ** power, 3)} ${["B", "kB", "MB", "GB", "TB"][power]}`;
}

export function formatCount(count, noun) {
  return `${formatInteger(count)} ${noun}${count === 1 ? "" : "s"}`;
}

export function formatSteps(progress) {
  if (!progress) return NONE;
  return formatInteger(progress.step) + (progress.totalSteps ? ` / ${formatInteger(progress.totalSteps)}` : "");
}
