// The frame around every page: the header with the namespace picker, and the navigation menu.

import {
  Box,
  Boxes,
  CalendarClock,
  Database,
  FileText,
  Gauge,
  Globe,
  HardDrive,
  KeyRound,
  Layers,
  LayoutGrid,
  ListChecks,
  LogOut,
  Menu,
  Moon,
  Network,
  Search,
  Server,
  Shield,
  Sun,
  Waypoints,
  Activity,
  ServerCog,
} from "lucide";
import { useEffect, useState } from "preact/hooks";
import { cluster, kindOf, useNamespace, useRights } from "./api/cluster.js";
import { session, signOut } from "./api/http.js";
import { useRole } from "./api/machines.js";
import { useAllowedList } from "./api/watch.js";
import { title } from "./model/format.js";
import { required } from "./model/required.js";
import { Button, Icon, Select } from "./parts/basics.jsx";
import { confirm, showToast } from "./parts/dialogs.jsx";
import { address, ALL_NAMESPACES, go, listUrl, recentNamespaces, rememberNamespace } from "./router.js";
import { useStore } from "./state.js";
import { theme, toggleTheme } from "./theme.js";

/** @import { IconNode } from "lucide" */
/** @import { ComponentChildren } from "preact" */

/** The kinds in the menu, by heading, each with its icon. The page "All kinds" lists the others. */
const GROUPS = {
  Workloads: {
    pods: Box,
    "deployments.apps": Layers,
    "statefulsets.apps": Database,
    "daemonsets.apps": Boxes,
    "jobs.batch": ListChecks,
    "cronjobs.batch": CalendarClock,
  },
  Network: { services: Network, "ingresses.networking.k8s.io": Globe, "networkpolicies.networking.k8s.io": Shield },
  Configuration: { configmaps: FileText, secrets: KeyRound },
  Cluster: { nodes: ServerCog, events: Activity },
};

export const Logo = () => (
  <img class="logo" src={/** @type {HTMLLinkElement} */ (document.querySelector("link[rel=icon]")).href} alt="" />
);

/** @param {{href: string, icon: IconNode, isExact?: boolean, children: ComponentChildren}} props */
function Link({ href, icon, isExact, children }) {
  const path = location.pathname;
  const isCurrent = path === href || (!isExact && path.startsWith(`${href}/`));
  return (
    <a href={href} aria-current={isCurrent ? "page" : undefined}>
      <Icon of={icon} />
      {children}
    </a>
  );
}

/** @param {{namespace: string}} props */
function Navigation({ namespace }) {
  const can = useRights(namespace);
  const hasMachines = useRole("reader");
  const groups = Object.entries(GROUPS).map(([name, icons]) => ({
    name,
    kinds: Object.entries(icons).filter(([id]) => can("list", id)),
  }));
  return (
    <nav aria-label="Main">
      <Link href="/" icon={Gauge} isExact>
        Overview
      </Link>
      <Link href="/search" icon={Search}>
        Search
      </Link>
      {hasMachines && (
        <Link href="/machines" icon={Server}>
          Machines
        </Link>
      )}
      {can("list", "pods") && (
        <Link href="/map" icon={Waypoints}>
          Map
        </Link>
      )}
      {can("list", "persistentvolumeclaims") && (
        <Link href="/volumes" icon={HardDrive}>
          Volumes
        </Link>
      )}
      <Link href="/resources" icon={LayoutGrid} isExact>
        All kinds
      </Link>
      {groups
        .filter(({ kinds }) => kinds.length)
        .map(({ name, kinds }) => (
          <div role="group" aria-label={name}>
            <p aria-hidden="true">{name}</p>
            {kinds.map(([id, icon]) => (
              <Link href={listUrl({ id })} icon={icon}>
                {title(required(kindOf(id)))}
              </Link>
            ))}
          </div>
        ))}
    </nav>
  );
}

/**
 * Selects the namespace. A user who may not list namespaces can type a name, which is then remembered.
 * @param {{scoped?: boolean}} props
 */
function NamespacePicker({ scoped }) {
  const OTHER = "…";
  const [namespace, choose] = useNamespace();
  const can = useRights("");
  const listed = useAllowedList(can, "namespaces", { table: "Metadata" });
  const recent = useStore(recentNamespaces);
  const names = listed.data?.map(({ metadata }) => metadata.name) ?? recent;
  const isMachineReader = useRole("reader");
  /** @type {(string | [string, string])[]} */
  const options = [...new Set([...names, namespace])].filter((name) => name && name !== ALL_NAMESPACES).sort();
  if (can("list", "pods") || isMachineReader || !namespace) options.unshift([ALL_NAMESPACES, "All namespaces"]);
  if (listed.off) options.push([OTHER, "Another namespace…"]);
  const select = scoped ? choose : rememberNamespace;
  /** @param {string} name */
  const onChange = (name) => {
    if (name !== OTHER) return select(name);
    confirm({
      title: "Work in another namespace",
      verb: "Go",
      field: { label: "Namespace", pattern: "[a-z0-9]([\\-a-z0-9]*[a-z0-9])?", autocapitalize: "none" },
      run: select,
    });
  };
  return <Select label="Namespace" value={namespace || ALL_NAMESPACES} options={options} onChange={onChange} />;
}

/**
 * `scoped` says whether the page depends on the chosen namespace. `namespace` is that of the object in view, if any.
 * @param {{cluster?: string, scoped?: boolean, namespace?: string, children: ComponentChildren}} props
 */
export function Frame({ cluster: name, scoped, namespace, children }) {
  const [chosen] = useNamespace();
  const [isOpen, setOpen] = useState(false);
  const url = useStore(address);
  // biome-ignore lint/correctness/useExhaustiveDependencies: the menu closes after each navigation.
  useEffect(() => setOpen(false), [url]);
  const kubernetesUser = useStore(cluster).user;
  const user = session.get()?.name || kubernetesUser?.replace("system:serviceaccount:", "");
  const isDark = useStore(theme) === "dark";
  const onSignOut = () =>
    signOut().then(
      () => go("/"),
      (error) => showToast(`You are still signed in. ${error.message}`, "bad"),
    );
  return (
    <div class={`frame ${isOpen ? "open" : ""}`}>
      <header>
        <a class="skip" href="#main">
          Skip to the content
        </a>
        <Button
          class="plain menu"
          icon={Menu}
          aria-label="Menu"
          aria-expanded={isOpen}
          onClick={() => setOpen(!isOpen)}
        />
        <a class="brand" href="/">
          <Logo />
          <span>
            <b>Corten</b> {name}
          </span>
        </a>
        {kubernetesUser && (scoped || location.pathname === "/resources") && <NamespacePicker scoped={scoped} />}
        <span class="user" title={kubernetesUser}>
          {user}
        </span>
        <Button
          class="plain"
          icon={isDark ? Sun : Moon}
          aria-label={isDark ? "Light theme" : "Dark theme"}
          onClick={toggleTheme}
        />
        <Button class="plain" icon={LogOut} aria-label="Sign out" onClick={onSignOut} />
      </header>
      <Navigation namespace={chosen && namespace && namespace !== "-" ? namespace : chosen} />
      {children}
    </div>
  );
}
