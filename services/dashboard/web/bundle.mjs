// Bundles the page with esbuild. The arguments are the directories with the sources and with the runbooks. The script
// writes index.html and the gzipped files of assets/ into the current directory, which must have node_modules. The
// service's build.rs runs it. A release does so with the Node.js of Debian 13, which is version 20.

import { mkdirSync, readdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { basename, join, resolve } from "node:path";
import { pathToFileURL } from "node:url";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";
import { lexer } from "marked";

const [web, runbooks] = process.argv.slice(2).map((path) => resolve(path));

// This script runs from a copy, so it cannot import the sources by a relative path.
const { toMarkup } = await import(pathToFileURL(join(web, "src/model/runbook.js")));
const names = readdirSync(runbooks)
  .filter((file) => file.endsWith(".md") && file !== "index.md")
  .map((file) => basename(file, ".md"))
  .sort();
const page = (name) => [name, toMarkup(lexer(readFileSync(join(runbooks, `${name}.md`), "utf8")), names)];
/** The modules that src/runbooks.d.ts declares. */
const generated = { "runbooks:names": names, "runbooks:pages": Object.fromEntries(names.map(page)) };
const runbooksPlugin = {
  name: "runbooks",
  setup({ onResolve, onLoad }) {
    const namespace = "generated";
    onResolve({ filter: /^runbooks:/ }, ({ path }) => ({ path, namespace }));
    onLoad({ filter: /./, namespace }, ({ path }) => ({ contents: JSON.stringify(generated[path]), loader: "json" }));
  },
};

const { outputFiles, metafile } = await build({
  entryPoints: ["src/main.jsx", "src/style/main.css", "src/logo.svg"].map((path) => join(web, path)),
  nodePaths: [resolve("node_modules")],
  outdir: "assets",
  entryNames: "[name]-[hash]",
  loader: { ".svg": "copy" },
  plugins: [runbooksPlugin],
  format: "esm",
  target: ["chrome123", "firefox121", "safari17.5"],
  jsx: "automatic",
  jsxImportSource: "preact",
  // A release has a separate archive with the licences.
  legalComments: "none",
  bundle: true,
  splitting: true,
  minify: true,
  metafile: true,
  write: false,
});

rmSync("assets", { recursive: true, force: true });
mkdirSync("assets");
for (const { path, contents } of outputFiles) {
  writeFileSync(join("assets", basename(path)), gzipSync(contents, { level: 9 }));
}

const outputFor = (source) =>
  Object.entries(metafile.outputs).find(([, output]) => output.entryPoint?.endsWith(source));
const [script, { imports }] = outputFor("main.jsx");
const links = [
  `<link rel="icon" href="/${Object.keys(metafile.outputs).find((path) => path.endsWith(".svg"))}">`,
  `<link rel="stylesheet" href="/${outputFor("main.css")[0]}">`,
  ...imports
    .filter(({ kind }) => kind === "import-statement")
    .map(({ path }) => `<link rel="modulepreload" href="/${path}">`),
  `<script type="module" src="/${script}"></script>`,
];
writeFileSync("index.html", readFileSync(join(web, "index.html"), "utf8").replace("<!-- assets -->", links.join("")));
