// Small components that many pages use: icons, badges, cards, tables, form controls and links.

import runbookNames from "runbooks:names";
import { CircleAlert, CircleCheck, CircleDashed, Inbox, Lock, Search, TriangleAlert, Unplug } from "lucide";
import { h } from "preact";
import { useEffect } from "preact/hooks";
import { kindNamed, useRights } from "../api/cluster.js";
import { clip, duration, percent, sentence } from "../model/format.js";
import { toneOf } from "../model/health.js";
import { objectUrl } from "../router.js";
import { clock, useLoad, useStore } from "../state.js";

/** @import { IconNode } from "lucide" */
/** @import { ComponentChildren } from "preact" */
/** @import { Falsy, Result, Tone } from "../types.d.ts" */

/** @param {{of: IconNode}} props */
export const Icon = ({ of }) => (
  <svg class="icon" viewBox="0 0 24 24" aria-hidden="true">
    {of.map(([tag, attributes]) => h(tag, attributes))}
  </svg>
);

export const TONE_ICONS = { good: CircleCheck, warn: TriangleAlert, bad: CircleAlert, idle: CircleDashed };

/**
 * A coloured badge. Without a `tone`, the colour is derived from the text.
 * @param {{tone?: Tone, children: ComponentChildren}} props
 */
export const Status = ({ tone, children }) => (
  <span class={`status ${tone ?? toneOf(String(children))}`}>{clip(children, 200)}</span>
);

/** @param {{tone: Tone, icon?: IconNode, children: ComponentChildren}} props */
export const Notice = ({ tone, icon = TONE_ICONS[tone], children }) => (
  <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : "status"}>
    <Icon of={icon} />
    <div>{children}</div>
  </div>
);

/** @param {{icon?: IconNode} & import("preact").ComponentProps<"button">} props */
export const Button = ({ icon, children, ...rest }) => (
  <button type="button" {...rest}>
    {icon && <Icon of={icon} />}
    {children}
  </button>
);

/**
 * The title of a page, which also becomes the title of the browser's tab. The children are the page's actions.
 * @param {{title: string, above?: ComponentChildren, beside?: ComponentChildren, children?: ComponentChildren}} props
 */
export function Heading({ title, above, beside, children }) {
  useEffect(() => {
    document.title = `${title} · Corten`;
  }, [title]);
  return (
    <div class="heading">
      <div>
        {above && <p class="above">{above}</p>}
        <div class="row">
          <h1>{title}</h1>
          {beside}
        </div>
      </div>
      <div class="row">{children}</div>
    </div>
  );
}

/** @param {{title?: string, aside?: ComponentChildren, children: ComponentChildren}} props */
export const Card = ({ title, aside, children }) => (
  <section class="card">
    {title && (
      <div class="card-top">
        <h2>{title}</h2>
        {aside}
      </div>
    )}
    {children}
  </section>
);

/**
 * Links to the tabs of a page. The first tab is at the URL `base`, and the others are below it.
 * @param {{base: string, tabs: string[], current: string}} props
 */
export const Tabs = ({ base, tabs, current }) => (
  <nav class="tabs" aria-label="Sections">
    {tabs.map((name, index) => (
      <a href={index ? `${base}/${name.toLowerCase()}` : base} aria-current={name === current ? "page" : undefined}>
        {name}
      </a>
    ))}
  </nav>
);

/** @param {{icon?: IconNode, children: ComponentChildren}} props */
export const Empty = ({ icon = Inbox, children }) => (
  <div class="empty" role="status">
    <Icon of={icon} />
    <p>{children}</p>
  </div>
);

/** @param {{children: ComponentChildren}} props */
export const Forbidden = ({ children }) => <Empty icon={Lock}>{children}</Empty>;

export const Loading = () => (
  <div class="empty loading" role="status">
    <span class="spinner" />
    <p>Loading…</p>
  </div>
);

/**
 * Renders `children(data)` once a result has data, and until then a spinner or the error. Stale data stays visible
 * while it cannot be refreshed.
 * @template T
 * @param {{of: Result<T>, children?: (data: T) => ComponentChildren}} props
 */
export function Loaded({ of: { data, error }, children }) {
  if (data === undefined) {
    if (!error) return <Loading />;
    const icon = error.code === 403 ? Lock : error.isTransient ? Unplug : CircleAlert;
    return <Empty icon={icon}>{sentence(error.message) + (error.isTransient ? " Trying again…" : "")}</Empty>;
  }
  return (
    <>
      {error && Boolean(error.code) && <Notice tone="warn">This may be out of date. {sentence(error.message)}</Notice>}
      {children?.(data)}
    </>
  );
}

/**
 * Returns a component that fetches its module when it is first rendered, and then renders the export `name`.
 * @template Module
 * @template {keyof Module} Name
 * @param {() => Promise<Module>} load
 * @param {Name} name
 */
export function lazy(load, name) {
  const fetchModule = () =>
    load().catch(() => {
      throw new Error(
        "This part of the page cannot be loaded, perhaps because the cluster was upgraded. Reload the page.",
      );
    });
  /** @type {import("preact").FunctionComponent} */
  const Lazy = (props) => {
    const result = useLoad(fetchModule, name);
    return <Loaded of={result}>{(module) => h(/** @type {typeof Lazy} */ (module[name]), props)}</Loaded>;
  };
  return /** @type {Module[Name]} */ (Lazy);
}

/** Shared by all rows, since `toLocaleString` would create a formatter for each call. */
const DATES = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "medium" });

/**
 * Shows how long ago a timestamp was, and keeps that up to date.
 * @param {{of?: string}} props
 */
export function Age({ of }) {
  useStore(clock);
  if (!of) return "–";
  const time = Date.parse(of);
  return (
    <time dateTime={of} title={Number.isNaN(time) ? of : DATES.format(time)}>
      {duration((Date.now() - time) / 1000)}
    </time>
  );
}

/**
 * A list of names and values. An entry without a value is left out.
 * @param {{of: [string, ComponentChildren][]}} props
 */
export const Facts = ({ of }) => (
  <dl class="facts">
    {of
      .filter(([, value]) => value || value === 0)
      .map(([name, value]) => (
        <div>
          <dt>{name}</dt>
          <dd>{clip(value)}</dd>
        </div>
      ))}
  </dl>
);

/**
 * A bar that shows `value` as a share of `total`. Unless it is `plain`, it turns yellow and red as it fills.
 * @param {{value: number, total: number, text?: string, plain?: boolean}} props
 */
export function Meter({ value, total, text = percent(value / total), plain }) {
  const share = Math.min(1, value / total || 0);
  const tone = plain ? "plain" : share >= 0.9 ? "bad" : share >= 0.75 ? "warn" : "";
  return (
    <span class="meter">
      <span class="track">
        <span class={tone} style={{ width: `${share * 100}%` }} />
      </span>
      <span>{text}</span>
    </span>
  );
}

/**
 * Maps each heading to a function that renders the cell of an item. A column whose function is falsy is left out.
 * @template Item
 * @typedef {Record<string, ((item: Item) => ComponentChildren) | Falsy>} Columns
 */

/**
 * A table for a few items. `ResourceTable` is for long lists.
 * @template Item
 * @param {{label: string, items: Item[], columns: Columns<Item>, empty?: string}} props
 */
export function Table({ label, items, columns, empty }) {
  const shown = Object.entries(columns).flatMap(([name, cell]) => (cell ? [{ name, cell }] : []));
  if (!items.length) return <Empty>{empty}</Empty>;
  return (
    <div class="scroll" tabIndex={0} role="group" aria-label={label}>
      <table>
        <thead>
          <tr>
            {shown.map(({ name }) => (
              <th scope="col">{name}</th>
            ))}
          </tr>
        </thead>
        <tbody>
          {items.map((item) => (
            <tr>
              {shown.map(({ name, cell }) => (
                <td data-heading={name}>{clip(cell(item), 200)}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

/**
 * A card with a table of the items that `pick` takes from a result. It renders nothing if the result is `off`.
 * @template Data, Item
 * @param {object} props
 * @param {string} props.title
 * @param {Result<Data>} props.of
 * @param {(data: Data) => Item[]} props.pick
 * @param {Columns<Item>} props.columns
 * @param {string} [props.empty]
 * @param {ComponentChildren} [props.aside]
 */
export const TableCard = ({ title, of, pick, aside, ...table }) =>
  !of.off && (
    <Card title={title} aside={aside}>
      <Loaded of={of}>{(data) => <Table label={title} items={pick(data)} {...table} />}</Loaded>
    </Card>
  );

/**
 * Says that a table shows only the first `limit` of its rows, if it has more.
 * @param {unknown[] | undefined} rows
 * @param {number} limit
 */
export const firstRowsNote = (rows, limit) =>
  rows &&
  rows.length > limit && (
    <span class="muted">
      the first {limit} of {rows.length}
    </span>
  );

/**
 * Shows a message that may wrap. Text between backticks is shown as code.
 * @param {{children?: string}} props
 */
export const Prose = ({ children }) => (
  <span class="prose">
    {clip(String(children ?? ""))
      .split(/`([^`]+)`/)
      .map((part, index) => (index % 2 ? <code>{part}</code> : part))}
  </span>
);

/**
 * A search box. `main.jsx` focuses it when the user presses `/`.
 * @param {{label: string, value: string, onChange: (value: string) => void}} props
 */
export const SearchField = ({ label, value, onChange }) => (
  <label class="search">
    <Icon of={Search} />
    <input
      type="search"
      aria-label={label}
      placeholder={label}
      value={value}
      onInput={(event) => onChange(event.currentTarget.value)}
    />
  </label>
);

/**
 * A drop-down list. Each option is a text, or a pair of a value and a text.
 * @param {object} props
 * @param {string} props.label
 * @param {string} props.value
 * @param {(string | [string, string])[]} props.options
 * @param {(value: string) => void} props.onChange
 */
export const Select = ({ label, value, options, onChange }) => (
  <select aria-label={label} value={value} onChange={(event) => onChange(event.currentTarget.value)}>
    {options.map((option) => {
      const [optionValue, text] = typeof option === "string" ? [option, option] : option;
      return <option value={optionValue}>{text}</option>;
    })}
  </select>
);

/**
 * Shows the name of an object, as a link if the user may get the object.
 * @param {{apiVersion?: string, kind?: string, namespace?: string, name?: string, children?: ComponentChildren}} props
 */
export function ObjectLink({ apiVersion = "v1", kind, namespace, name, children = name }) {
  const known = kindNamed(apiVersion, kind);
  // A user with cluster-wide access is spared a request for the rules of each namespace in a long list.
  const mayGetAnywhere = useRights("")("get", known?.id ?? "", name);
  const mayGet = useRights(mayGetAnywhere ? "" : namespace)("get", known?.id ?? "", name);
  const label = clip(children, 253);
  return mayGet && known && name ? <a href={objectUrl(known, namespace, name)}>{label}</a> : label;
}

/**
 * Returns the URL of an alert's runbook, or undefined if it has none.
 * @param {string} alert
 */
export const runbookUrl = (alert) => (runbookNames.includes(alert) ? `/runbooks/${alert}` : undefined);
