// Runs the built site's own search scripts on the queries of queries.tsv. The argument is the site's directory.

import assert from "node:assert/strict";
import { globSync, readFileSync } from "node:fs";
import { join } from "node:path";
import { createContext, runInContext } from "node:vm";

const site = process.argv[2];

/** Runs a script of the site, whose name may contain a hash. */
function load(pattern) {
  const [file] = globSync(join(site, pattern));
  runInContext(readFileSync(file, "utf8"), window);
}

/** Loads a script element as a browser does. */
function append(script) {
  load(script.src);
  script.onload();
}

const window = createContext({ search: {}, path_to_root: "", document: { createElement: () => ({}), head: { append } } });
window.window = window;
for (const pattern of ["elasticlunr*.js", "theme/search*.js", "searchindex*.js"]) load(pattern);

const index = window.elasticlunr.Index.load(window.search.index);
const pageOf = ({ ref }) => window.search.doc_urls[ref].replace(/\.html.*/, ".md");
const misses = [];
for (const line of readFileSync(join(import.meta.dirname, "queries.tsv"), "utf8").split("\n")) {
  if (line === "" || line.startsWith("#")) continue;
  const [query, expected] = line.split("\t");
  const found = index.search(query).slice(0, 3).map(pageOf);
  if (!found.includes(expected)) misses.push(`"${query}" finds ${found.join(", ")}, but not ${expected}`);
}
assert.ok(misses.length === 0, misses.join("\n"));
