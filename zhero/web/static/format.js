// Format numbers, times and job arguments as text.

const UNITS = [["d", 86_400_000], ["h", 3_600_000], ["m", 60_000], ["s", 1000]];

export function formatDuration(ms) {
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
export const pluralize = (count, singular, plural = `${singular}s`) => `${formatCount(count)} ${count === 1 ? singular : plural}`;

export function formatRate(perSecond) {
  if (perSecond === null || perSecond === undefined) return "–";
  return perSecond >= 100 ? formatCount(Math.round(perSecond)) : perSecond.toFixed(1).replace(/\.0$/, "");
}

export const elapsedMs = (iso, now) => (iso ? Math.max(0, new Date(now) - new Date(iso)) : null);

// Format a timestamp in the browser's time zone. The date is omitted if it is today.
export function formatTime(iso, now) {
  if (!iso) return "–";
  const date = new Date(iso);
  const time = date.toLocaleTimeString([], { hour: "2-digit", minute: "2-digit", second: "2-digit" });
  if (date.toDateString() === new Date(now).toDateString()) return time;
  return `${date.toLocaleDateString([], { day: "numeric", month: "short", weekday: "short" })}, ${time}`;
}

export const formatValue = (value) => (typeof value === "string" ? value : JSON.stringify(value));

export const formatArguments = (params) =>
  Object.entries(params ?? {}).map(([name, value]) => `${name}=${formatValue(value)}`).join("  ");
