// Format numbers, times and job arguments as text.

// Each unit and the next smaller one, with their lengths in seconds, and the milliseconds that round up to the unit.
const UNITS = [["d", 86_400, "h", 3600, 30_000], ["h", 3600, "m", 60, 500], ["m", 60, "s", 1, 50]];

// Format a duration as the command line and the log do, such as "350ms", "2.5s" or "1h30m".
export function formatDuration(ms) {
  if (ms === null || ms === undefined) return "–";
  for (const [unit, sizeS, smaller, smallerS, marginMs] of UNITS) {
    if (ms < 1000 * sizeS - marginMs) continue;
    const count = Math.round(ms / 1000 / smallerS);
    const [whole, rest] = [Math.floor(count / (sizeS / smallerS)), count % (sizeS / smallerS)];
    return rest ? `${whole}${unit}${rest}${smaller}` : `${whole}${unit}`;
  }
  if (ms >= 999.5) return `${Number((ms / 1000).toPrecision(3))}s`;
  return `${ms >= 10 ? Math.round(ms) : Number(ms.toPrecision(2))}ms`;
}

export const sentence = (text) => `${text[0].toUpperCase()}${text.slice(1)}.`;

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
