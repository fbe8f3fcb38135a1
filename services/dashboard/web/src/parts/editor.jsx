// The YAML editor, with a review before saving. It is fetched on demand.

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
import { pathAt } from "../model/schema.js";
import { styleNonce } from "../theme.js";
import { Button, Card, Notice } from "./basics.jsx";

const COLOURS = HighlightStyle.define([
  { tag: tags.propertyName, class: "yaml-key" },
  { tag: tags.string, class: "yaml-string" },
  { tag: [tags.comment, tags.punctuation, tags.separator], class: "yaml-aside" },
]);

/** What was typed and not saved, as `{text, base}`, so that leaving the view or the session loses nothing. */
const drafts = new Map();
/** The next user of the tab does not get them. */
const owner = () => `${session.get()?.name || cluster.get().user}\n`;
addEventListener(
  "beforeunload",
  (event) => [...drafts.keys()].some((id) => id.startsWith(owner())) && event.preventDefault(),
);

/** Takes its properties once. */
function Code({ text, label, extensions }) {
  const parent = useRef(null);
  useLayoutEffect(() => {
    const common = [
      lineNumbers(),
      yaml(),
      syntaxHighlighting(COLOURS),
      EditorView.lineWrapping,
      EditorView.cspNonce.of(styleNonce),
    ];
    const attributes = EditorView.contentAttributes.of({ "aria-label": label, tabindex: "0" });
    const view = new EditorView({ doc: text, parent: parent.current, extensions: [common, attributes, extensions] });
    return () => view.destroy();
  }, []);
  return <div class="code" ref={parent} />;
}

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

function Review({ review: { before, after, notes = [], verb = "Save" }, isBusy, onBack, onSave }) {
  return (
    <>
      {notes.map(([tone, note]) => (
        <Notice tone={tone}>{note}</Notice>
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

/**
 * Edits `text`. `review(typed, base)` tries it on the server, and returns `{before, after, notes, verb, effect, save}`;
 * `base` is the text from which the typing began. If `save()` meets a conflict, the review is made again, and shown if
 * its `effect` is another. `describe(text, path)` gives the help for a field. Without `review`, nothing can be typed.
 */
export function Editor({ id: subject, text, review, describe }) {
  const id = `${owner()}${subject}`;
  const [{ reviewed, error, isBusy }, setState] = useState({});
  const [cursor, setCursor] = useState([]);
  const [, redraw] = useState();
  const latest = useRef(null);
  // While nothing is typed, the editor follows the text. The focus holds it still, or the cursor would jump.
  if (!latest.current?.isFocused && !drafts.has(id))
    latest.current = { base: text, round: text === latest.current?.base ? latest.current.round : {} };
  latest.current ??= { base: drafts.get(id).base, round: {} };
  latest.current.describe = describe;
  const typed = () => drafts.get(id)?.text ?? latest.current.base;
  const pathOf = (state, at) => pathAt(state.doc.sliceString(0, at).split("\n"));
  const onUpdate = ({ state, view, docChanged }) => {
    const own = latest.current;
    own.isFocused = view.hasFocus;
    if (docChanged) drafts.set(id, { text: state.doc.toString(), base: own.base });
    if (drafts.get(id)?.text === own.base) drafts.delete(id);
    setCursor(pathOf(state, state.doc.lineAt(state.selection.main.head).to));
  };
  const complete = ({ state, pos, explicit }) => {
    const [line, word] = state.doc.sliceString(state.doc.lineAt(pos).from, pos).match(/^[\s-]*(\w*)$/) ?? [];
    const fields =
      line !== undefined && (word || explicit) && latest.current.describe?.(typed(), pathOf(state, pos))?.fields;
    return fields
      ? { from: pos - word.length, options: Object.keys(fields).map((label) => ({ label, apply: `${label}: ` })) }
      : null;
  };
  const attempt = (work) => {
    setState({ reviewed, isBusy: true });
    work().then(setState, (error) => setState({ error }));
  };
  const check = async () => ({ reviewed: await review(typed(), latest.current.base) });
  const discard = () => {
    drafts.delete(id);
    latest.current = null;
    redraw({});
    return {};
  };
  // Controllers write the status at any time. That is no reason to ask the user again.
  const saveAs = (agreed, tries) =>
    agreed.save().then(discard, async (error) => {
      if (error.code !== 409 || !tries) throw error;
      const again = (await check()).reviewed;
      if (again.effect === agreed.effect) return saveAs(again, tries - 1);
      again.notes.unshift(["warn", "Somebody has changed it since your review. This is the difference now."]);
      return { reviewed: again };
    });
  const save = () => attempt(() => saveAs(reviewed, 10));
  const extensions = [
    [
      history(),
      keymap.of([...defaultKeymap, ...historyKeymap]),
      highlightActiveLine(),
      autocompletion({ override: [complete], icons: false }),
    ],
    [EditorView.updateListener.of(onUpdate), EditorView.editable.of(Boolean(review))],
  ];
  // The button that had the focus is gone after each step.
  const top = useRef(null);
  useLayoutEffect(() => {
    if (!isBusy && document.activeElement.matches("body, :disabled, [hidden] *"))
      top.current.focus({ preventScroll: true });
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
          <Code key={latest.current.round} text={typed()} label="YAML" extensions={extensions} />
          {describe && <FieldHelp path={cursor} field={describe(typed(), cursor)} />}
        </div>
        <div class="toolbar end">
          {!review && <span class="muted">You may read this, but not change it.</span>}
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
