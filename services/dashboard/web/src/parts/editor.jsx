// A YAML editor on CodeMirror, which shows a diff for review before it saves. `editors.jsx` says what is edited and how
// it is saved. Both files are loaded on demand, since CodeMirror is large.

import { autocompletion } from "@codemirror/autocomplete";
import { defaultKeymap, history, historyKeymap } from "@codemirror/commands";
import { yaml } from "@codemirror/lang-yaml";
import { HighlightStyle, syntaxHighlighting } from "@codemirror/language";
import { unifiedMergeView } from "@codemirror/merge";
import { EditorView, highlightActiveLine, keymap, lineNumbers } from "@codemirror/view";
import { tags } from "@lezer/highlight";
import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { cluster } from "../api/cluster.js";
import { session } from "../api/http.js";
import { sentence } from "../model/format.js";
import { required } from "../model/required.js";
import { pathAt } from "../model/schema.js";
import { useCounter } from "../state.js";
import { styleNonce } from "../theme.js";
import { Button, Card, Notice } from "./basics.jsx";

/** @import { FieldDescription, LoadError, ReviewResult } from "../types.d.ts" */

const COLOURS = HighlightStyle.define([
  { tag: tags.propertyName, class: "yaml-key" },
  { tag: tags.string, class: "yaml-string" },
  { tag: [tags.comment, tags.punctuation, tags.separator], class: "yaml-aside" },
]);

/**
 * Unsaved edits, so that they survive leaving the view or signing in again. `base` is the text the user began with.
 * @type {Map<string, {text: string, base: string}>}
 */
const drafts = new Map();
/** Begins the key of each draft, so that the next user of the tab does not see it. */
const userPrefix = () => `${session.get()?.name || cluster.get().user}\n`;
addEventListener("beforeunload", (event) => {
  if ([...drafts.keys()].some((id) => id.startsWith(userPrefix()))) event.preventDefault();
});

/**
 * Mounts CodeMirror. Later changes of the properties are ignored: give the component a new `key` instead.
 * @param {{text: string, label: string, extensions: import("@codemirror/state").Extension}} props
 */
function Code({ text, label, extensions }) {
  const parent = useRef(/** @type {HTMLDivElement | null} */ (null));
  // biome-ignore lint/correctness/useExhaustiveDependencies: a new editor would lose the cursor and the undo history.
  useLayoutEffect(() => {
    const common = [
      lineNumbers(),
      yaml(),
      syntaxHighlighting(COLOURS),
      EditorView.lineWrapping,
      EditorView.cspNonce.of(styleNonce),
    ];
    const attributes = EditorView.contentAttributes.of({ "aria-label": label, tabindex: "0" });
    const view = new EditorView({
      doc: text,
      parent: required(parent.current),
      extensions: [common, attributes, extensions],
    });
    return () => view.destroy();
  }, []);
  return <div class="code" ref={parent} />;
}

/** @param {{before: string, after: string}} props */
export function Difference({ before, after }) {
  const merge = unifiedMergeView({
    original: before,
    mergeControls: false,
    collapseUnchanged: {},
    syntaxHighlightDeletions: false,
  });
  return (
    <Code
      key={before + after}
      text={after}
      label="Difference"
      extensions={[before ? merge : [], EditorView.editable.of(false)]}
    />
  );
}

/** @param {{path: string[], field?: FieldDescription}} props */
function FieldHelp({ path, field }) {
  return (
    <div class="help" tabIndex={0} role="group" aria-label="Field help">
      <h3>{path.join(".") || "Field help"}</h3>
      {field?.type && path.length > 0 && <p class="muted">{field.enum?.join(" | ") ?? field.type}</p>}
      <p>{field?.description ?? (path.length ? "The server does not describe this field." : "")}</p>
      <p class="muted">Put the cursor on a field to read about it. Ctrl+Space lists the fields that can follow.</p>
    </div>
  );
}

/** @param {{review: ReviewResult, isBusy?: boolean, onBack: () => void, onSave: () => void}} props */
function Review({ review: { before, after, notes = [], verb = "Save" }, isBusy, onBack, onSave }) {
  return (
    <>
      {notes.map(({ tone, text }) => (
        <Notice tone={tone}>{text}</Notice>
      ))}
      {before === after ? (
        <Notice tone="idle">Saving would change nothing.</Notice>
      ) : (
        <Difference before={before} after={after} />
      )}
      <div class="toolbar end">
        <Button onClick={onBack}>Back to editing</Button>
        <Button class="primary" disabled={isBusy || before === after} onClick={onSave}>
          {verb}
        </Button>
      </div>
    </>
  );
}

/** @typedef {(text: string, path: string[]) => FieldDescription | undefined} Describe */
/** @typedef {{reviewed?: ReviewResult, error?: LoadError, isBusy?: boolean}} Progress */

/**
 * The state that CodeMirror's callbacks read, which are created only once.
 * @typedef {object} Mounted
 * @property {string} base The text from which editing began.
 * @property {object} key Replacing this object remounts CodeMirror with a new text.
 * @property {boolean} [isFocused]
 * @property {Describe} [describe]
 */

const MAX_CONFLICT_RETRIES = 10;

/** @type {(state: import("@codemirror/state").EditorState, position: number) => string[]} */
const fieldPathAt = (state, position) => pathAt(state.doc.sliceString(0, position).split("\n"));

/**
 * Edits `text`, and saves it after a review. If saving meets a conflict, the review is repeated. The user sees it again
 * only if its effect has changed.
 * @param {object} props
 * @param {string} props.id Identifies what is edited, to find its draft.
 * @param {string} props.text
 * @param {(typed: string, base: string) => Promise<ReviewResult>} [props.review] Makes a dry run of the typed text.
 *   Without it, the editor is read-only.
 * @param {Describe} [props.describe] Returns the help for a field.
 */
export function Editor({ id: subject, text, review, describe }) {
  const id = `${userPrefix()}${subject}`;
  const [{ reviewed, error, isBusy }, setState] = useState(/** @type {Progress} */ ({}));
  const [cursor, setCursor] = useState(/** @type {string[]} */ ([]));
  const [, redraw] = useCounter();
  const latest = useRef(/** @type {Mounted | null} */ (null));
  // Without a draft, the editor follows changes of `text`, except while it has the focus: the cursor would jump.
  if (!latest.current?.isFocused && !drafts.has(id))
    latest.current = { base: text, key: text === latest.current?.base ? latest.current.key : {} };
  latest.current ??= { base: required(drafts.get(id)).base, key: {} };
  latest.current.describe = describe;
  const mounted = () => required(latest.current);
  const typed = () => drafts.get(id)?.text ?? mounted().base;
  /** @param {import("@codemirror/view").ViewUpdate} update */
  const onUpdate = ({ state, view, docChanged }) => {
    const current = mounted();
    current.isFocused = view.hasFocus;
    if (docChanged) drafts.set(id, { text: state.doc.toString(), base: current.base });
    if (drafts.get(id)?.text === current.base) drafts.delete(id);
    setCursor(fieldPathAt(state, state.doc.lineAt(state.selection.main.head).to));
  };
  /** @param {import("@codemirror/autocomplete").CompletionContext} context */
  const complete = ({ state, pos, explicit }) => {
    // Field names are offered only at the start of a line or a list item.
    const word = state.doc.sliceString(state.doc.lineAt(pos).from, pos).match(/^[\s-]*(\w*)$/)?.[1];
    if (word === undefined || (!word && !explicit)) return null;
    const fields = mounted().describe?.(typed(), fieldPathAt(state, pos))?.fields;
    if (!fields) return null;
    return { from: pos - word.length, options: Object.keys(fields).map((label) => ({ label, apply: `${label}: ` })) };
  };
  /** @param {() => Promise<Progress>} work */
  const attempt = (work) => {
    setState({ reviewed, isBusy: true });
    work().then(setState, (error) => setState({ error }));
  };
  const check = async () => ({ reviewed: await required(review)(typed(), mounted().base) });
  const discard = () => {
    drafts.delete(id);
    latest.current = null;
    redraw();
    return {};
  };
  /**
   * Controllers write the status at any time. Such a conflict is retried without asking the user again.
   * @type {(agreed: ReviewResult, retries: number) => Promise<Progress>}
   */
  const saveWithRetries = (agreed, retries) =>
    agreed.save().then(discard, async (error) => {
      if (error.code !== 409 || !retries) throw error;
      const again = (await check()).reviewed;
      if (again.effect === agreed.effect) return saveWithRetries(again, retries - 1);
      again.notes.unshift({
        tone: "warn",
        text: "Someone else has made a change since your review. This is the updated diff.",
      });
      return { reviewed: again };
    });
  const save = () => attempt(() => saveWithRetries(required(reviewed), MAX_CONFLICT_RETRIES));
  const extensions = [
    [
      history(),
      keymap.of([...defaultKeymap, ...historyKeymap]),
      highlightActiveLine(),
      autocompletion({ override: [complete], icons: false }),
    ],
    [EditorView.updateListener.of(onUpdate), EditorView.editable.of(Boolean(review))],
  ];
  // Each step removes or disables the button that had the focus, so move the focus to the top of the card.
  const top = useRef(/** @type {HTMLDivElement | null} */ (null));
  // biome-ignore lint/correctness/useExhaustiveDependencies: a change of `reviewed` or `error` marks a step.
  useLayoutEffect(() => {
    if (!isBusy && document.activeElement?.matches("body, :disabled, [hidden] *"))
      top.current?.focus({ preventScroll: true });
  }, [reviewed, error, isBusy]);
  return (
    <Card>
      <div ref={top} tabIndex={-1} class="hidden">
        {reviewed ? "Review" : "Editor"}
      </div>
      {error && <Notice tone="bad">{sentence(error.message)}</Notice>}
      {reviewed && <Review review={reviewed} isBusy={isBusy} onBack={() => setState({})} onSave={save} />}
      <div hidden={Boolean(reviewed)}>
        <div class="editor">
          <Code key={latest.current.key} text={typed()} label="YAML" extensions={extensions} />
          {describe && <FieldHelp path={cursor} field={describe(typed(), cursor)} />}
        </div>
        <div class="toolbar end">
          {!review && <span class="muted">You have read-only access to this object.</span>}
          {review && (
            <>
              <Button disabled={!drafts.has(id)} onClick={() => setState(discard())}>
                Discard
              </Button>
              <Button class="primary" disabled={isBusy || !drafts.has(id)} onClick={() => attempt(check)}>
                Review changes
              </Button>
            </>
          )}
        </div>
      </div>
    </Card>
  );
}
