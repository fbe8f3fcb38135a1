// Splits a structured (JSON) log line into its level, its message and its other fields.

const LEVELS = ["level", "severity", "lvl", "log.level"];
const MESSAGES = ["msg", "message", "event"];
/** These fields are left out, since the log view has a column for the time. */
const TIMES = ["time", "ts", "timestamp", "@timestamp"];
/** A line with more fields is shown unparsed, or a log could fill the page with elements. */
const MAX_FIELDS = 30;

/**
 * Parses a line. If it is not a JSON object, the whole line is the message, without ANSI colour codes.
 * @param {string} text
 * @returns {{level?: string, message: string, fields: string[][]}}
 */
export function readable(text) {
  /** @type {Record<string, unknown> | undefined} */
  let record;
  try {
    if (text.startsWith("{")) record = JSON.parse(text);
  } catch {
    // The line only looked like JSON.
  }
  // biome-ignore lint/suspicious/noControlCharactersInRegex: ANSI codes begin with the escape character.
  if (!record) return { message: text.replace(/\x1b\[[0-9;]*[A-Za-z]/g, ""), fields: [] };
  const level = LEVELS.find((name) => typeof record[name] === "string");
  const message = MESSAGES.find((name) => typeof record[name] === "string");
  const rest = Object.entries(record).filter(([name]) => ![level, message, ...TIMES].includes(name));
  const fields = rest.map(([name, value]) => [name, typeof value === "string" ? value : JSON.stringify(value)]);
  if (fields.length > MAX_FIELDS) return { message: text, fields: [] };
  return {
    level: level && String(record[level]).toLowerCase(),
    message: message ? String(record[message]) : "",
    fields,
  };
}
