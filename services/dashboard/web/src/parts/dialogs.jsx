// Questions before an action, and word of its outcome.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import { sentence } from "../model/format.js";
import { store, useStore } from "../state.js";
import { Button, Notice } from "./basics.jsx";

const question = store(null);
const news = store(null);

export function showToast(text, tone = "good") {
  const own = { text: tone === "good" ? `${text}.` : sentence(text), tone };
  news.set(own);
  setTimeout(() => news.get() === own && news.set(null), 6000);
}

/**
 * Takes `{title, text, verb, isDangerous, field, run}`. `field` has the label and the attributes of an input, whose
 * value `run` gets. What that returns is told; its failure stays in the dialog.
 */
export const confirm = (what) => question.set(what);

function Dialog({ title, text, verb, isDangerous, field: { label, ...input } = {}, run }) {
  const element = useRef(null);
  const [{ isBusy, error }, setState] = useState({});
  useLayoutEffect(() => element.current.showModal(), []);
  const submit = async (event) => {
    event.preventDefault();
    setState({ isBusy: true });
    try {
      const outcome = await run(new FormData(event.target).get("value"));
      if (outcome) showToast(outcome);
      element.current?.close();
    } catch (error) {
      if (element.current) setState({ error });
      else showToast(error.message, "bad");
    }
  };
  return (
    <dialog ref={element} aria-labelledby="question" onClose={() => question.set(null)}>
      <form onSubmit={submit}>
        <h2 id="question">{title}</h2>
        {text && <p>{text}</p>}
        {label && (
          <label class="field">
            {label}
            <input name="value" required {...input} />
          </label>
        )}
        {error && <Notice tone="bad">{sentence(error.message)}</Notice>}
        <div class="row end">
          <Button onClick={() => element.current.close()}>{isBusy ? "Close" : "Cancel"}</Button>
          <Button type="submit" class={isDangerous ? "danger" : "primary"} disabled={isBusy}>
            {isBusy ? "Working…" : verb}
          </Button>
        </div>
      </form>
    </dialog>
  );
}

export function Dialogs() {
  const [asked, told] = [useStore(question), useStore(news)];
  return (
    <>
      {asked && <Dialog {...asked} />}
      <div class="toast" aria-live="polite">
        {told && <Notice tone={told.tone}>{told.text}</Notice>}
      </div>
    </>
  );
}
