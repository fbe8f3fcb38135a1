// Converts a runbook from the tokens of the Markdown parser `marked` into a tree that `pages/runbook.jsx` renders.
// `bundle.mjs` runs this at build time. The result is not HTML, because the content security policy allows no markup
// from text.

/** @import { MarkedToken, Token, Tokens } from "marked" */
/** @import { Markup } from "../types.d.ts" */

/** @type {(tag: string, children: Markup[], attributes?: Record<string, string | number>) => Markup} */
const element = (tag, children, attributes) => (attributes ? [tag, children, attributes] : [tag, children]);

/**
 * Only the runbooks are bundled, so a link to anything else becomes text that names its target.
 * @param {Tokens.Link} link
 * @param {string[]} names
 * @returns {Markup[]}
 */
function link({ href, text, tokens }, names) {
  const label = toMarkup(tokens, names);
  if (href.startsWith("#") || href === text) return label;
  if (URL.canParse(href)) return [...label, ` (${href})`];
  const path = new URL(href, "file:///docs/runbooks/").pathname.slice(1);
  const name = names.find((name) => path === `docs/runbooks/${name}.md`);
  return name ? [element("a", label, { href: `/runbooks/${name}` })] : [...label, " (", element("code", [path]), ")"];
}

/**
 * A quote that begins with a marker such as `[!WARNING]` is an admonition.
 * @param {Markup[]} blocks
 * @returns {Markup}
 */
function quote(blocks) {
  const [first, ...rest] = blocks;
  const [text, ...inline] = Array.isArray(first) ? first[1] : [];
  const [, type, after] = (typeof text === "string" && text.match(/^\[!([A-Z]+)\]\s*(.*)/s)) || [];
  if (!type) return element("blockquote", blocks);
  const tone = ["WARNING", "CAUTION"].includes(type) ? "warn" : "idle";
  return element("notice", [element("p", [after, ...inline]), ...rest], { tone });
}

/**
 * @param {Tokens.Table} table
 * @param {string[]} names
 */
function table({ header, rows }, names) {
  /** @type {(cells: Tokens.TableCell[], tag: string) => Markup} */
  const row = (cells, tag) =>
    element(
      "tr",
      cells.map(({ tokens }, index) => element(tag, toMarkup(tokens, names), { "data-heading": header[index].text })),
    );
  const body = rows.map((cells) => row(cells, "td"));
  return element("table", [element("thead", [row(header, "th")]), element("tbody", body)]);
}

/**
 * @param {MarkedToken} token
 * @param {string[]} names
 * @returns {Markup[]}
 */
function convert(token, names) {
  const children = () => toMarkup(("tokens" in token && token.tokens) || [], names);
  switch (token.type) {
    case "heading":
      // The page shows the title itself.
      return token.depth === 1 ? [] : [element(`h${token.depth}`, children())];
    case "paragraph":
      return [element("p", children())];
    case "strong":
    case "em":
    case "del":
    case "br":
    case "hr":
      return [element(token.type, children())];
    case "code":
      return [element("pre", [token.text])];
    case "codespan":
      return [element("code", [token.text])];
    case "list": {
      const items = token.items.map(({ tokens }) => element("li", toMarkup(tokens, names)));
      return [token.ordered ? element("ol", items, { start: token.start }) : element("ul", items)];
    }
    case "blockquote":
      return [quote(children())];
    case "table":
      return [table(token, names)];
    case "link":
      return link(token, names);
    case "text":
      return token.tokens ? children() : [token.text.replaceAll("\n", " ")];
    case "escape":
    case "image":
      return [token.text];
    case "html":
      return token.text.startsWith("<!--") ? [] : [token.text];
    default:
      return [];
  }
}

/**
 * @param {Token[]} tokens
 * @param {string[]} names The alerts that have a runbook.
 * @returns {Markup[]}
 */
export const toMarkup = (tokens, names) =>
  tokens.flatMap((token) => convert(/** @type {MarkedToken} */ (token), names));
