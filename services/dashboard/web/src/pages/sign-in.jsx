// The sign-in page. A user signs in with a link from `cortenctl dashboard`, with a Kubernetes token, or through an
// OpenID Connect provider. For the provider, this file is the browser's half of the authorization code flow with PKCE.

import { useEffect, useState } from "preact/hooks";
import { getPublic, signOutReason, session, signIn } from "../api/http.js";
import { toBase64 } from "../api/machines.js";
import { Logo } from "../frame.jsx";
import { sentence } from "../model/format.js";
import { Button, Loading, Notice } from "../parts/basics.jsx";
import { go } from "../router.js";
import { useStore } from "../state.js";

/** @import { ServerInfo } from "../types.d.ts" */

const PATH = "/sign-in";
const redirect = location.origin + PATH;
/** @param {ArrayBuffer | Uint8Array} bytes */
const base64url = (bytes) => toBase64(new Uint8Array(bytes)).replace(/=/g, "").replace(/\+/g, "-").replace(/\//g, "_");
const random = () => base64url(crypto.getRandomValues(new Uint8Array(32)));
const urlAfterSignIn = () => (location.pathname === PATH ? "/" : location.pathname + location.search);

async function redirectToProvider() {
  const flow = { state: random(), verifier: random(), next: urlAfterSignIn() };
  /** @type {{url: string}} */
  const provider = await getPublic("/api/oidc");
  const url = new URL(provider.url);
  const challenge = base64url(await crypto.subtle.digest("SHA-256", new TextEncoder().encode(flow.verifier)));
  const added = { redirect_uri: redirect, state: flow.state, code_challenge: challenge, code_challenge_method: "S256" };
  for (const [name, value] of Object.entries(added)) url.searchParams.set(name, value);
  sessionStorage.setItem("flow", JSON.stringify(flow));
  location.assign(url);
}

/**
 * Signs in with the link's code or the provider's response in the URL, and removes that secret from the browser's
 * history.
 */
async function signInFromUrl() {
  const link = location.hash.slice(1);
  const query = new URLSearchParams(location.search);
  /** @type {{state: string, verifier: string, next: string} | null} */
  const flow = JSON.parse(sessionStorage.getItem("flow") ?? "null");
  sessionStorage.removeItem("flow");
  history.replaceState(null, "", PATH);
  if (link) await signIn({ link });
  else if (query.has("state")) {
    if (!flow || query.get("state") !== flow.state) throw new Error("This sign-in was not started in this tab.");
    if (query.has("error"))
      throw new Error(`The provider rejected the sign-in: ${query.get("error_description") ?? query.get("error")}`);
    await signIn({ code: { code: query.get("code"), verifier: flow.verifier, redirect } });
  }
  if (session.get()) go(flow?.next ?? "/", { replace: true });
}

/** @param {{about?: ServerInfo}} props */
export function SignIn({ about }) {
  const [{ isBusy, error }, setState] = useState(
    /** @type {{isBusy?: boolean, error?: Error}} */ ({ isBusy: location.pathname === PATH }),
  );
  /** @param {() => Promise<void>} work */
  const attempt = (work) => {
    setState({ isBusy: true });
    work().then(
      () => setState({}),
      (error) => setState({ error }),
    );
  };
  // biome-ignore lint/correctness/useExhaustiveDependencies: a link works only once, and `attempt` only sets the state.
  useEffect(() => {
    document.title = "Sign in · Corten";
    const onUrlChange = () => {
      if (location.pathname === PATH) attempt(signInFromUrl);
    };
    onUrlChange();
    addEventListener("hashchange", onUrlChange);
    return () => removeEventListener("hashchange", onUrlChange);
  }, []);
  /** @param {import("preact").TargetedSubmitEvent<HTMLFormElement>} event */
  const submit = (event) => {
    event.preventDefault();
    const token = String(new FormData(event.currentTarget).get("token")).trim();
    attempt(() => signIn({ token }).then(() => go(urlAfterSignIn(), { replace: true })));
  };
  const reason = useStore(signOutReason);
  return (
    <main class="sign-in">
      <div class="card">
        <Logo />
        <h1>Sign in to {about?.cluster ?? "Corten"}</h1>
        {error ? (
          <Notice tone="bad">{sentence(error.message)}</Notice>
        ) : (
          reason && <Notice tone="idle">{sentence(reason)}</Notice>
        )}
        {error && session.get() && <a href="/">Continue with your previous session</a>}
        {isBusy && <Loading />}
        <form onSubmit={submit} hidden={isBusy}>
          {about?.oidc && (
            <Button class="primary" onClick={() => attempt(redirectToProvider)}>
              Sign in with your organization
            </Button>
          )}
          <p>
            If you manage the machines, run <code>cortenctl dashboard</code>. It opens this page and signs you in.
          </p>
          <label class="field">
            Token
            <input name="token" type="password" autocomplete="off" required aria-describedby="token-hint" />
          </label>
          <p id="token-hint" class="muted">
            Use any token that the API server accepts, such as one from <code>kubectl create token</code>.
          </p>
          <Button type="submit" class={about?.oidc ? "" : "primary"}>
            Sign in
          </Button>
        </form>
      </div>
    </main>
  );
}
