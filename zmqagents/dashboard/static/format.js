// Numbers and names as the page shows them. The chat page shares this file.

const STATE_CLASSES = {
  failed: "hot", "dead letter": "hot", running: "good",
  "timed out": "warm", waiting: "warm", retrying: "warm", unread: "warm", paused: "warm", blocked: "warm",
  cancelled: "calm", suspended: "calm", interrupted: "calm", abandoned: "calm", "late signal": "calm", "cut off": "calm",
};

export const classOf = (state) => STATE_CLASSES[state.split(",", 1)[0]] ?? ""; // also of "failed, released"
export const isTurn = (job) => /^(Extended)?ConversationTurn$/.test(job.message_type);

export function count(value) {
  if (value > 0 && value < 10 && !Number.isInteger(value)) return value.toFixed(1);
  return Math.round(value).toLocaleString("en");
}

// A distinct label for each name. Names are shortened in the middle; those that would then look alike lose their
// common prefix instead.
export function labels(names, maxChars) {
  const head = Math.floor(maxChars / 3);
  const alike = new Map();
  for (const name of new Set(names)) {
    const label = name.length > maxChars ? `${name.slice(0, head)}…${name.slice(head + 1 - maxChars)}` : name;
    alike.set(label, [...(alike.get(label) ?? []), name]);
  }
  return new Map([...alike].flatMap(([label, group]) => {
    if (group.length === 1) return [[group[0], label]];
    let start = 0;
    while (group.every((name) => name[start] === group[0][start])) start++;
    if (!start) return group.map((name) => [name, name]);
    const rests = labels(group.map((name) => name.slice(start)), maxChars - 1);
    return group.map((name) => [name, `…${rests.get(name.slice(start))}`]);
  }));
}

export function percent(part) {
  return part === 0 ? "0 %" : `${(100 * part).toFixed(part < 0.0995 ? 1 : 0)} %`.replace(".0 ", " ");
}

export function duration(seconds) {
  if (seconds === null || seconds === undefined) return "–";
  const [value, unit] = seconds < 0.001 ? [seconds * 1e6, "µs"] : seconds < 1 ? [seconds * 1e3, "ms"] : seconds < 120 ? [seconds, "s"] : seconds < 7_200 ? [seconds / 60, "min"] : seconds < 172_800 ? [seconds / 3_600, "h"] : [seconds / 86_400, "d"];
  return `${value >= 10 || unit === "µs" ? Math.round(value) : value.toFixed(1)} ${unit}`;
}

export function ago(time) {
  const seconds = (Date.now() - Date.parse(time)) / 1_000;
  return Math.abs(seconds) < 1 ? "now" : seconds > 0 ? `${duration(seconds)} ago` : `in ${duration(-seconds)}`;
}

export function plural(number, word) {
  return `${count(number)} ${word}${number === 1 ? "" : word.endsWith("s") ? "es" : "s"}`;
}

export function size(bytes) {
  return bytes ? `${Math.round(bytes / 2 ** 20).toLocaleString("en")} MiB` : "–";
}
