// The entry point of the dashboard, a single-page Preact application. It selects the page for the current URL.
//
// `api/` talks to the cluster, `model/` has pure functions without I/O, `parts/` has shared components, and `pages/`
// has a file or directory for each row of PAGES.

import { Unplug } from "lucide";
import { render } from "preact";
import { useEffect, useErrorBoundary, useRef } from "preact/hooks";
import { cluster, loadCluster, useNamespace } from "./api/cluster.js";
import { getPublic, connected, monitorConnection, session } from "./api/http.js";
import { Frame } from "./frame.jsx";
import { Create } from "./pages/create.jsx";
import { Kinds } from "./pages/kinds.jsx";
import { List } from "./pages/list.jsx";
import { Machine } from "./pages/machine/index.jsx";
import { Machines } from "./pages/machines.jsx";
import { NamespaceMap } from "./pages/map.jsx";
import { ObjectPage } from "./pages/object/index.jsx";
import { Overview } from "./pages/overview.jsx";
import { Search } from "./pages/search.jsx";
import { SignIn } from "./pages/sign-in.jsx";
import { Volumes } from "./pages/volumes/index.jsx";
import { Empty, Heading, Loaded, Notice } from "./parts/basics.jsx";
import { Dialogs } from "./parts/dialogs.jsx";
import { Runbook } from "./parts/on-demand.js";
import { address, ALL_NAMESPACES, go, rememberNamespace, useParameter } from "./router.js";
import { useLoad, useStore } from "./state.js";
import { isNarrow } from "./theme.js";

/** @import { ComponentChildren } from "preact" */
/** @import { LoadError, ServerInfo } from "./types.d.ts" */

/**
 * @typedef {object} Page
 * @property {string} path The parameters in the path become properties of the component.
 * @property {import("preact").FunctionComponent<never>} view
 * @property {boolean} [scoped] The page shows the chosen namespace.
 * @property {boolean} [independent] The page also works while the API server is down.
 */

/** @type {Page[]} */
const PAGES = [
  { path: "/", view: Overview, scoped: true, independent: true },
  { path: "/search", view: Search, scoped: true },
  { path: "/runbooks/:name", view: Runbook, independent: true },
  { path: "/machines", view: Machines, independent: true },
  { path: "/machines/:name/:tab?", view: Machine, independent: true },
  { path: "/map", view: NamespaceMap, scoped: true },
  { path: "/volumes", view: Volumes, scoped: true },
  { path: "/resources", view: Kinds },
  { path: "/resources/:id", view: List, scoped: true },
  { path: "/resources/:id/:namespace/:name/:tab?", view: ObjectPage },
  { path: "/create/:id", view: Create, scoped: true },
];

const searchField = () => /** @type {HTMLElement | null} */ (document.querySelector("input[type=search]"));

const NotFound = () => (
  <>
    <Heading title="Not found" />
    <Empty>There is no such page.</Empty>
  </>
);

/**
 * Decodes a segment of a path. It uses the decoder of queries, since `decodeURIComponent` throws on malformed input.
 * @param {string} segment
 */
const decodeSegment = (segment) =>
  new URLSearchParams(`=${segment.replace(/[+&]/g, encodeURIComponent)}`).get("") ?? "";

/**
 * Returns the row of PAGES that matches a path, with the values of its parameters.
 * @param {string} pathname
 */
function findPage(pathname) {
  /** @type {Record<string, string>} */
  const parameters = {};
  for (const page of PAGES) {
    const pattern = page.path.replace(/\/:(\w+)(\??)/g, "(?:/(?<$1>[^/]+))$2");
    const match = pathname.match(new RegExp(`^${pattern}/?$`));
    if (!match) continue;
    for (const [name, value] of Object.entries(match.groups ?? {})) {
      if (value) parameters[name] = decodeSegment(value);
    }
    return { ...page, parameters };
  }
  return { view: NotFound, parameters, scoped: false, independent: false };
}

/**
 * Contains an exception in a page, so that the navigation keeps working. An object can have fields of any shape.
 * @param {{children: ComponentChildren}} props
 */
function ErrorBoundary({ children }) {
  const [error] = useErrorBoundary((error) => console.error(error));
  return error ? <Notice tone="bad">This view cannot be shown: {error.message}</Notice> : children;
}

/**
 * Shows the current page to a user who is signed in.
 * @param {{name?: string}} props
 */
function Cluster({ name }) {
  useStore(address);
  useStore(isNarrow);
  const { kinds } = useStore(cluster);
  const loaded = useLoad(loadCluster, "", 30_000);
  const { view, parameters, scoped, independent } = findPage(location.pathname);
  // The type checker cannot know which parameters a path has.
  const View = /** @type {import("preact").FunctionComponent<{apiError?: LoadError | false}>} */ (view);
  const [namespace, choose] = useNamespace();
  const [namespaceInUrl] = useParameter("namespace");
  // biome-ignore lint/correctness/useExhaustiveDependencies: `choose` is new in each rendering, but does the same.
  useEffect(() => {
    if (!scoped || !loaded.data) return;
    rememberNamespace(namespace || ALL_NAMESPACES);
    // Put the namespace into the URL, so that a shared link shows the same view.
    if (!namespaceInUrl) choose(namespace || ALL_NAMESPACES);
  }, [namespace, namespaceInUrl, scoped, loaded.data]);
  // Move the focus to each new page, so that a screen reader starts there. Switching tabs is not a new page. The
  // page "Search" starts in its field.
  const main = useRef(/** @type {HTMLElement | null} */ (null));
  const subject = JSON.stringify([View.name, { ...parameters, tab: "" }]);
  const initialSubject = useRef(subject);
  useEffect(() => {
    if (initialSubject.current === subject) return;
    initialSubject.current = "";
    ((location.pathname === "/search" && searchField()) || main.current)?.focus();
    scrollTo(0, 0);
  }, [subject]);
  // The key is the path without the tab, so an error is cleared by going to another page.
  const page = (
    <ErrorBoundary key={location.pathname.replace(/^(\/machines\/[^/]+|(\/[^/]+){4}).*/, "$1")}>
      <View {...parameters} apiError={!kinds.size && loaded.error} />
    </ErrorBoundary>
  );
  return (
    <Frame cluster={name} scoped={scoped} namespace={parameters.namespace}>
      <main id="main" ref={main} tabIndex={-1}>
        {loaded.data || (independent && loaded.error) ? page : <Loaded of={loaded} />}
      </main>
    </Frame>
  );
}

function App() {
  const currentSession = useStore(session);
  /** @type {ServerInfo | undefined} */
  const about = useLoad(() => getPublic("/api/session"), "").data;
  useStore(address);
  const isConnected = useStore(connected);
  const isSigningIn = !currentSession || location.pathname === "/sign-in";
  return (
    <>
      {!isConnected && (
        <div class="banner">
          <Notice tone="warn" icon={Unplug}>
            The control plane is not responding. What you see may be out of date. The page reconnects automatically.
          </Notice>
        </div>
      )}
      {isSigningIn ? <SignIn about={about} /> : <Cluster key={currentSession.since} name={about?.cluster} />}
      <Dialogs />
    </>
  );
}

// The key `/` moves the focus to the search field, unless the user is typing. On a page without one, it opens the
// search across kinds.
addEventListener("keydown", (event) => {
  if (event.key !== "/" || !session.get() || document.querySelector("dialog")) return;
  if (event.target instanceof Element && event.target.closest("input, textarea, select, [contenteditable]")) return;
  event.preventDefault();
  const search = searchField();
  if (search) search.focus();
  else go("/search");
});
monitorConnection();
render(<App />, document.body);
