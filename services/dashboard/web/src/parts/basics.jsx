// The small pieces of every page.

import { CircleAlert, CircleCheck, CircleDashed, Inbox, Lock, Search, TriangleAlert, Unplug } from "lucide";
import { Fragment, h } from "preact";
import { useEffect } from "preact/hooks";
import { kindNamed, useRights } from "../api/cluster.js";
import { clip, duration, percent, sentence } from "../model/format.js";
import { toneOf } from "../model/health.js";
import { objectUrl } from "../router.js";
import { clock, useLoad, useStore } from "../state.js";

export const Icon = ({ of }) => (
  <svg class="icon" viewBox="0 0 24 24" aria-hidden="true">
    {of.map(([tag, attributes]) => h(tag, attributes))}
  </svg>
);

export const TONE_ICONS = { good: CircleCheck, warn: TriangleAlert, bad: CircleAlert, idle: CircleDashed };

export const Status = ({ tone, children }) => (
  <span class={`status ${tone ?? toneOf(children)}`}>{clip(children, 200)}</span>
);

export const Notice = ({ tone, icon = TONE_ICONS[tone], children }) => (
  <div class={`notice ${tone}`} role={tone === "bad" ? "alert" : "status"}>
    <Icon of={icon} />
    <div>{children}</div>
  </div>
);

export const Button = ({ icon, children, ...rest }) => (
  <button type="button" {...rest}>
    {icon && <Icon of={icon} />}
    {children}
  </button>
);

/** The top of a page, with its actions as children. */
export function Heading({ title, above, beside, children }) {
  useEffect(() => void (document.title = `${title} · Corten`), [title]);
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

/** `tabs` has a name for each; the first is at `base` itself. */
export const Tabs = ({ base, tabs, current }) => (
  <nav class="tabs" aria-label="Sections">
    {tabs.map((name, at) => (
      <a href={at ? `${base}/${name.toLowerCase()}` : base} aria-current={name === current ? "page" : undefined}>
        {name}
      </a>
    ))}
  </nav>
);

export const Empty = ({ icon = Inbox, children }) => (
  <div class="empty" role="status">
    <Icon of={icon} />
    <p>{children}</p>
  </div>
);

export const Forbidden = ({ children }) => <Empty icon={Lock}>{children}</Empty>;

export const Loading = () => (
  <div class="empty loading" role="status">
    <span class="spinner" />
    <p>Loading…</p>
  </div>
);

/** Shows `children(data)` of a result `{data, error}`, or says why not. Old data stays while it cannot be refreshed. */
export function Loaded({ of: { data, error }, children }) {
  if (data === undefined) {
    if (!error) return <Loading />;
    const icon = error.code === 403 ? Lock : error.isTransient ? Unplug : CircleAlert;
    return <Empty icon={icon}>{sentence(error.message) + (error.isTransient ? " Trying again…" : "")}</Empty>;
  }
  return (
    <>
      {error?.code > 0 && <Notice tone="warn">This may be out of date. {sentence(error.message)}</Notice>}
      {children(data)}
    </>
  );
}

/** Makes a component of the export `name` of a module that is fetched when it is first shown. */
export const lazy = (load, name) => (properties) => {
  const fetched = () =>
    load().catch(() => {
      throw new Error(
        "This part of the page cannot be loaded, perhaps because the cluster was upgraded. Reload the page.",
      );
    });
  return <Loaded of={useLoad(fetched, name)}>{(module) => h(module[name], properties)}</Loaded>;
};

/** `toLocaleString` would make one for each row. */
const DATES = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "medium" });

export function Age({ of }) {
  useStore(clock);
  if (!of) return "–";
  const time = new Date(of);
  return (
    <time dateTime={of} title={isNaN(time) ? of : DATES.format(time)}>
      {duration((Date.now() - time) / 1000)}
    </time>
  );
}

/** `of` has pairs of a name and a value. Those without a value are left out. */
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

/** A short table. `columns` maps each heading to a function of an item; one that is false is left out. */
export function Table({ label, items, columns, empty }) {
  const shown = Object.entries(columns).filter(([, cell]) => cell);
  if (!items.length) return <Empty>{empty}</Empty>;
  return (
    <div class="scroll" tabIndex={0} role="group" aria-label={label}>
      <table>
        <thead>
          <tr>
            {shown.map(([name]) => (
              <th scope="col">{name}</th>
            ))}
          </tr>
        </thead>
        <tbody>
          {items.map((item) => (
            <tr>
              {shown.map(([name, cell]) => (
                <td data-heading={name}>{clip(cell(item), 200)}</td>
              ))}
            </tr>
          ))}
        </tbody>
      </table>
    </div>
  );
}

/** A card with one table, of `pick(data)` of a result. */
export const TableCard = ({ title, of, pick = (data) => data, aside, ...table }) =>
  !of.off && (
    <Card title={title} aside={aside}>
      <Loaded of={of}>{(data) => <Table label={title} items={pick(data)} {...table} />}</Loaded>
    </Card>
  );

/** Messages have commands between backticks. */
export const Prose = ({ children }) => (
  <span class="prose">
    {clip(String(children ?? ""))
      .split(/`([^`]+)`/)
      .map((part, at) => (at % 2 ? <code>{part}</code> : part))}
  </span>
);

/** The key `/` leads here. */
export const SearchField = ({ label, value, onChange }) => (
  <label class="search">
    <Icon of={Search} />
    <input
      type="search"
      aria-label={label}
      placeholder={label}
      value={value}
      onInput={(event) => onChange(event.target.value)}
    />
  </label>
);

/** `options` has texts, or pairs of a value and a text. */
export const Select = ({ label, value, options, onChange }) => (
  <select aria-label={label} value={value} onChange={(event) => onChange(event.target.value)}>
    {options.map((option) => (
      <option value={[option].flat()[0]}>{[option].flat().at(-1)}</option>
    ))}
  </select>
);

/** Names an object, as a link if the user may read it. */
export function ObjectLink({ apiVersion = "v1", kind, namespace, name, children = name }) {
  const known = kindNamed(apiVersion, kind);
  // Asking for the rules of each namespace in a long list is needless for those who may read all.
  const everywhere = useRights("")("get", known?.id ?? "", name);
  const here = useRights(everywhere ? "" : namespace)("get", known?.id ?? "", name);
  return h(here ? "a" : Fragment, here ? { href: objectUrl(known, namespace, name) } : {}, clip(children, 253));
}
