const LEVELS = ["level", "severity", "lvl", "log.level"];
const MESSAGES = ["msg", "message", "event"];
/** The line's own time is shown already. */
const TIMES = ["time", "ts", "timestamp", "@timestamp"];
/** A line with more is shown as it is, or a log could fill the page with elements. */
const MAX_FIELDS = 30;

/** Returns `{level, message, fields}`. A line that is no JSON object is all message, without a terminal's colours. */
export function readable(text) {
  let record;
  try {
    record = text.startsWith("{") && JSON.parse(text);
  } catch {
    // It only looked like JSON.
  }
  if (!record) return { message: text.replace(/\x1b\[[0-9;]*[A-Za-z]/g, ""), fields: [] };
  const [level, message] = [LEVELS, MESSAGES].map((names) => names.find((name) => typeof record[name] === "string"));
  const rest = Object.entries(record).filter(([name]) => ![level, message, ...TIMES].includes(name));
  const fields = rest.map(([name, value]) => [name, typeof value === "string" ? value : JSON.stringify(value)]);
  if (fields.length > MAX_FIELDS) return { message: text, fields: [] };
  return { level: level && record[level].toLowerCase(), message: message ? record[message] : "", fields };
}
