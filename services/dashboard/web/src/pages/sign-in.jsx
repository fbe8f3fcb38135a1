// By a link of `cortenctl ui`, a token, or the OpenID provider.

import { useEffect, useState } from "preact/hooks";
import { ask, signOutReason, session, signIn } from "../api/http.js";
import { toBase64 } from "../api/machines.js";
import { Logo } from "../frame.jsx";
import { sentence } from "../model/format.js";
import { Button, Loading, Notice } from "../parts/basics.jsx";
import { go } from "../router.js";
import { useStore } from "../state.js";

const PATH = "/sign-in";
const redirect = location.origin + PATH;
const base64url = (bytes) => toBase64(new Uint8Array(bytes)).replace(/=/g, "").replace(/\+/g, "-").replace(/\//g, "_");
const random = () => base64url(crypto.getRandomValues(new Uint8Array(32)));
const wanted = () => (location.pathname === PATH ? "/" : location.pathname + location.search);

async function leaveForProvider() {
  const flow = { state: random(), verifier: random(), next: wanted() };
  const url = new URL((await ask("/api/oidc")).url);
  const challenge = base64url(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(flow.verifier)));
  const added = { redirect_uri: redirect, state: flow.state, code_challenge: challenge, code_challenge_method: "S256" };
  Object.entries(added).forEach((pair) => url.searchParams.set(...pair));
  sessionStorage.setItem("flow", JSON.stringify(flow));
  location.assign(url);
}

/** Signs in with what the URL has brought, and takes that out of the history. */
async function arrive() {
  const [link, query] = [location.hash.slice(1), new URLSearchParams(location.search)];
  const flow = JSON.parse(sessionStorage.getItem("flow"));
  sessionStorage.removeItem("flow");
  history.replaceState(null, "", PATH);
  if (link) await signIn({ link });
  else if (query.has("state")) {
    if (query.get("state") !== flow?.state) throw new Error("This sign-in was not begun in this tab.");
    if (query.has("error"))
      throw new Error(`The provider refuses: ${query.get("error_description") ?? query.get("error")}`);
    await signIn({ code: { code: query.get("code"), verifier: flow.verifier, redirect } });
  }
  if (session.get()) go(flow?.next ?? "/", { replace: true });
}

export function SignIn({ about }) {
  const [{ isBusy, error }, setState] = useState({ isBusy: location.pathname === PATH });
  const attempt = (work) => {
    setState({ isBusy: true });
    work().then(
      () => setState({}),
      (error) => setState({ error }),
    );
  };
  useEffect(() => {
    document.title = "Sign in · Corten";
    const onArrival = () => location.pathname === PATH && attempt(arrive);
    onArrival();
    addEventListener("hashchange", onArrival);
    return () => removeEventListener("hashchange", onArrival);
  }, []);
  const submit = (event) => {
    event.preventDefault();
    const token = new FormData(event.target).get("token").trim();
    attempt(() => signIn({ token }).then(() => go(wanted(), { replace: true })));
  };
  const last = useStore(signOutReason);
  return (
    <main class="sign-in">
      <div class="card">
        <Logo />
        <h1>Sign in to {about?.cluster ?? "Corten"}</h1>
        {error ? (
          <Notice tone="bad">{sentence(error.message)}</Notice>
        ) : (
          last && <Notice tone="idle">{sentence(last)}</Notice>
        )}
        {error && session.get() && <a href="/">Go on with your earlier session</a>}
        {isBusy && <Loading />}
        <form onSubmit={submit} hidden={isBusy}>
          {about?.oidc && (
            <Button class="primary" onClick={() => attempt(leaveForProvider)}>
              Sign in with your organization
            </Button>
          )}
          <p>
            If you manage the machines, run <code>cortenctl ui</code>. It opens this page signed in.
          </p>
          <label class="field">
            Token
            <input name="token" type="password" autocomplete="off" required aria-describedby="token-hint" />
          </label>
          <p id="token-hint" class="muted">
            Any that the API server accepts, as from <code>kubectl create token</code>.
          </p>
          <Button type="submit" class={about?.oidc ? "" : "primary"}>
            Sign in
          </Button>
        </form>
      </div>
    </main>
  );
}
