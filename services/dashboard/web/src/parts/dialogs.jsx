// The confirmation dialog that precedes an action, and the toast that reports its outcome. Any component can open them
// with `confirm` and `showToast`. `Dialogs` renders both, once for the whole page.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { sentence } from "../model/format.js";
import { store, useStore } from "../state.js";
import { Button, Notice, Prose } from "./basics.jsx";

/** @import { Note, Tone } from "../types.d.ts" */

/**
 * @typedef {object} Question
 * @property {string} title
 * @property {string} [text]
 * @property {string[]} [warnings]
 * @property {string} verb The label of the button that confirms.
 * @property {boolean} [isDangerous]
 * @property {InputField} [field] An input that the user must fill in.
 * @property {(value: string, report: (line: string) => void) => Promise<string> | void} run Gets the input's value, and
 *   may return a text for a toast. If it fails, the dialog stays open and shows the error. If it reports its progress,
 *   the dialog stays open and shows those lines.
 */

/**
 * A label, and attributes of the `input` element.
 * @typedef {object} InputField
 * @property {string} [label]
 * @property {"number"} [type]
 * @property {number} [min]
 * @property {string} [pattern]
 * @property {string} [defaultValue]
 * @property {"off"} [autocomplete]
 * @property {"none"} [autocapitalize]
 */

const TOAST_MS = 6000;
const question = store(/** @type {Question | null} */ (null));
const toast = store(/** @type {Note | null} */ (null));

/**
 * @param {string} text
 * @param {Tone} tone
 */
export function showToast(text, tone = "good") {
  const note = { text: tone === "good" ? `${text}.` : sentence(text), tone };
  toast.set(note);
  setTimeout(() => {
    if (toast.get() === note) toast.set(null);
  }, TOAST_MS);
}

/** @param {Question} next */
export const confirm = (next) => question.set(next);

/**
 * Returns a field in which the user must type a name before a dangerous action.
 * @param {string} name
 * @returns {InputField}
 */
export const typeToConfirm = (name) => ({
  label: `Type ${name} to confirm`,
  pattern: name.replaceAll(".", "\\."),
  autocomplete: "off",
  autocapitalize: "none",
});

/** @typedef {{isBusy?: boolean, isDone?: boolean, error?: Error, lines?: string[]}} Progress */

/** @param {Question} props */
function Dialog({ title, text, warnings = [], verb, isDangerous, field: { label, ...input } = {}, run }) {
  const element = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const [{ isBusy, isDone, error, lines = [] }, setState] = useState(/** @type {Progress} */ ({}));
  const attributes = /** @type {import("preact").ComponentProps<"input">} */ (input);
  useLayoutEffect(() => element.current?.showModal(), []);
  /** @param {import("preact").TargetedSubmitEvent<HTMLFormElement>} event */
  const submit = async (event) => {
    event.preventDefault();
    setState({ isBusy: true });
    /** @type {string[]} */
    const lines = [];
    /** @param {string} line */
    const report = (line) => {
      lines.push(line);
      setState({ isBusy: true, lines });
    };
    try {
      const outcome = await run(String(new FormData(event.currentTarget).get("value") ?? ""), report);
      if (lines.length && element.current) return setState({ isDone: true, lines });
      if (outcome) showToast(outcome);
      element.current?.close();
    } catch (thrown) {
      const error = /** @type {Error} */ (thrown);
      // The user may have closed the dialog while the action was running.
      if (element.current) setState({ error, lines });
      else showToast(error.message, "bad");
    }
  };
  return (
    <dialog ref={element} aria-labelledby="question" onClose={() => question.set(null)}>
      <form onSubmit={submit}>
        <h2 id="question">{title}</h2>
        {!isDone && text && <p>{text}</p>}
        {!isDone &&
          warnings.map((warning) => (
            <Notice tone="warn">
              <Prose>{warning}</Prose>
            </Notice>
          ))}
        {!isDone && label && (
          <label class="field">
            {label}
            <input name="value" required {...attributes} />
          </label>
        )}
        <div class="progress" role="log" hidden={!lines.length}>
          {lines.map((line, index) => {
            const text = <Prose>{sentence(line)}</Prose>;
            return isDone && index === lines.length - 1 ? (
              <Notice tone="good">{text}</Notice>
            ) : (
              <p class="muted">{text}</p>
            );
          })}
        </div>
        {error && <Notice tone="bad">{sentence(error.message)}</Notice>}
        <div class="row end">
          <Button onClick={() => element.current?.close()}>{isBusy || isDone ? "Close" : "Cancel"}</Button>
          <Button type="submit" class={isDangerous ? "danger" : "primary"} disabled={isBusy} hidden={isDone}>
            {isBusy ? "Working…" : verb}
          </Button>
        </div>
      </form>
    </dialog>
  );
}

export function Dialogs() {
  const openQuestion = useStore(question);
  const note = useStore(toast);
  return (
    <>
      {openQuestion && <Dialog {...openQuestion} />}
      <div class="toast" aria-live="polite">
        {note && <Notice tone={note.tone}>{note.text}</Notice>}
      </div>
    </>
  );
}
