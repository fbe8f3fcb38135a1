// The page. `api/` talks to the cluster, `model/` decides without I/O, `parts/` are shared views, and `pages/` has a
// file or folder for each row of PAGES.

import { Unplug } from "lucide";
import { render } from "preact";
import { useEffect, useErrorBoundary, useRef } from "preact/hooks";
import { cluster, loadCluster, useNamespace } from "./api/cluster.js";
import { ask, connected, monitorConnection, session } from "./api/http.js";
import { Frame } from "./frame.jsx";
import { Create } from "./pages/create.jsx";
import { Kinds } from "./pages/kinds.jsx";
import { List } from "./pages/list.jsx";
import { Machine } from "./pages/machine/index.jsx";
import { Machines } from "./pages/machines.jsx";
import { NamespaceMap } from "./pages/map.jsx";
import { ObjectPage } from "./pages/object/index.jsx";
import { Overview } from "./pages/overview.jsx";
import { SignIn } from "./pages/sign-in.jsx";
import { Volumes } from "./pages/volumes.jsx";
import { Empty, Heading, Loaded, Notice } from "./parts/basics.jsx";
import { Dialogs } from "./parts/dialogs.jsx";
import { address, ALL_NAMESPACES, rememberNamespace, useParameter } from "./router.js";
import { useLoad, useStore } from "./state.js";
import { isNarrow } from "./theme.js";

/** A page that is `scoped` shows the chosen namespace. One that is `independent` works without the API server. */
const PAGES = [
  { path: "/", view: Overview, scoped: true, independent: true },
  { path: "/machines", view: Machines, independent: true },
  { path: "/machines/:name/:tab?", view: Machine, independent: true },
  { path: "/map", view: NamespaceMap, scoped: true },
  { path: "/volumes", view: Volumes, scoped: true },
  { path: "/resources", view: Kinds },
  { path: "/resources/:id", view: List, scoped: true },
  { path: "/resources/:id/:namespace/:name/:tab?", view: ObjectPage },
  { path: "/create/:id", view: Create, scoped: true },
];

const NotFound = () => (
  <>
    <Heading title="Not found" />
    <Empty>There is no such page.</Empty>
  </>
);

/** Unlike `decodeURIComponent`, the decoder of queries takes any text. */
function find(pathname) {
  for (const page of PAGES) {
    const pattern = page.path.replace(/\/:(\w+)(\??)/g, "(?:/(?<$1>[^/]+))$2");
    const found = pathname.match(new RegExp(`^${pattern}/?$`));
    const given = Object.entries(found?.groups ?? {}).filter(([, value]) => value);
    if (found)
      return {
        ...page,
        parameters: Object.fromEntries(
          given.map(([name, value]) => [
            name,
            new URLSearchParams(`=${value.replace(/[+&]/g, encodeURIComponent)}`).get(""),
          ]),
        ),
      };
  }
  return { view: NotFound };
}

/** Any object can have fields of an unforeseen shape. That must not take the navigation with it. */
function ErrorBoundary({ children }) {
  const [error] = useErrorBoundary((error) => console.error(error));
  return error ? <Notice tone="bad">This view cannot be shown: {error.message}</Notice> : children;
}

function Cluster({ name }) {
  useStore(address);
  useStore(isNarrow);
  const { kinds } = useStore(cluster);
  const loaded = useLoad(loadCluster, "", 30_000);
  const { view: View, parameters, scoped, independent } = find(location.pathname);
  const [namespace, choose] = useNamespace();
  const [given] = useParameter("namespace");
  useEffect(() => {
    if (!scoped || !loaded.data) return;
    rememberNamespace(namespace || ALL_NAMESPACES);
    // So that the URL shows the same to a colleague.
    if (!given) choose(namespace || ALL_NAMESPACES);
  }, [namespace, given, scoped, loaded.data]);
  // A screen reader begins at the new page. Its tabs keep the focus.
  const main = useRef(null);
  const subject = JSON.stringify([View.name, { ...parameters, tab: "" }]);
  const first = useRef(subject);
  useEffect(() => {
    if (first.current === subject) return;
    first.current = "";
    main.current.focus();
    scrollTo(0, 0);
  }, [subject]);
  const page = (
    <ErrorBoundary key={location.pathname.replace(/^(\/machines\/[^/]+|(\/[^/]+){4}).*/, "$1")}>
      <View {...parameters} apiError={!kinds.size && loaded.error} />
    </ErrorBoundary>
  );
  return (
    <Frame cluster={name} scoped={scoped} namespace={parameters?.namespace}>
      <main id="main" ref={main} tabIndex={-1}>
        {loaded.data || (independent && loaded.error) ? page : <Loaded of={loaded} />}
      </main>
    </Frame>
  );
}

function App() {
  const own = useStore(session);
  const about = useLoad(() => ask("/api/session"), "").data;
  useStore(address);
  const isSigningIn = !own || location.pathname === "/sign-in";
  return (
    <>
      {!useStore(connected) && (
        <div class="banner">
          <Notice tone="warn" icon={Unplug}>
            The control plane does not answer. What you see may be out of date; the page goes on by itself when it is
            back.
          </Notice>
        </div>
      )}
      {isSigningIn ? <SignIn about={about} /> : <Cluster key={own.since} name={about?.cluster} />}
      <Dialogs />
    </>
  );
}

addEventListener("keydown", (event) => {
  const search = document.querySelector("input[type=search]");
  if (event.key !== "/" || !search || event.target.closest("input, textarea, select, [contenteditable]")) return;
  event.preventDefault();
  search.focus();
});
monitorConnection();
render(<App />, document.body);
