// Format numbers, times and job arguments as text.

const UNITS = [["d", 86_400_000], ["h", 3_600_000], ["m", 60_000], ["s", 1000]];

// The spaces in the result do not break.
export const formatDuration = (ms) => durationText(ms).replaceAll(" ", "\u00a0");

function durationText(ms) {
  if (ms === null || ms === undefined) return "–";
  for (const [index, [unit, unitMs]] of UNITS.entries()) {
    if (ms < unitMs) continue;
    const whole = Math.floor(ms / unitMs);
    const [nextUnit, nextUnitMs] = UNITS[index + 1] ?? [];
    const remainder = nextUnit ? Math.floor((ms % unitMs) / nextUnitMs) : 0;
    if (unit === "s") return `${ms < 10_000 ? (ms / 1000).toFixed(1).replace(/\.0$/, "") : whole} s`;
    return remainder ? `${whole} ${unit} ${remainder} ${nextUnit}` : `${whole} ${unit}`;
  }
  return ms < 1 && ms > 0 ? "< 1 ms" : `${Math.round(ms)} ms`;
}

export const formatCount = (count) => Number(count).toLocaleString("en").replaceAll(",", "\u202f");
export const formatShortCount = (count) => count.toLocaleString("en", { notation: "compact" });
export const pluralize = (count, singular, plural = `${singular}s`) => `${formatCount(count)} ${count === 1 ? singular : plural}`;

export function formatRate(perSecond) {
  if (perSecond === null || perSecond === undefined) return "–";
  return perSecond >= 100 ? formatCount(Math.round(perSecond)) : perSecond.toFixed(1).replace(/\.0$/, "");
}

export const elapsedMs = (iso, now) => (iso ? Math.max(0, new Date(now) - new Date(iso)) : null);

const formatDate = (at, options) => new Date(at).toLocaleString([], options);
export const formatClock = (at) => formatDate(at, { hour: "2-digit", minute: "2-digit", hourCycle: "h23" });
export const formatDay = (at) => formatDate(at, { day: "numeric", month: "short" });

// Return the short name of the browser's time zone at a given time, such as "CET" or "GMT+1".
export const zoneName = (at) =>
  new Intl.DateTimeFormat([], { timeZoneName: "short" }).formatToParts(new Date(at)).find((part) => part.type === "timeZoneName").value;

// Format a timestamp with its time zone, which is the browser's by default. Today's date and this year are omitted.
export function formatTime(at, now, timeZone = undefined) {
  if (!at) return "–";
  const differs = (options) => formatDate(at, { ...options, timeZone }) !== formatDate(now, { ...options, timeZone });
  return formatDate(at, {
    ...(differs({ dateStyle: "short" }) && { weekday: "short", day: "numeric", month: "short" }),
    ...(differs({ year: "numeric" }) && { year: "numeric" }),
    hour: "2-digit", minute: "2-digit", second: "2-digit", hourCycle: "h23", timeZoneName: "short", timeZone,
  });
}

export const formatValue = (value) => (typeof value === "string" ? value : JSON.stringify(value));

export const formatArguments = (params) =>
  Object.entries(params ?? {}).map(([name, value]) => `${name}=${formatValue(value)}`).join("  ");
