// Bundles the page in the folder given as argument. Writes index.html and, compressed, assets/ into the current folder,
// which must have the libraries.

import { mkdirSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { basename, join, resolve } from "node:path";
import { gzipSync } from "node:zlib";
import { build } from "esbuild";

const web = resolve(process.argv[2]);
const { outputFiles, metafile } = await build({
  entryPoints: ["src/main.jsx", "src/style/main.css", "src/logo.svg"].map((path) => join(web, path)),
  nodePaths: [resolve("node_modules")],
  outdir: "assets",
  entryNames: "[name]-[hash]",
  loader: { ".svg": "copy" },
  format: "esm",
  target: ["chrome123", "firefox121", "safari17.5"],
  jsx: "automatic",
  jsxImportSource: "preact",
  // The licences go into a release's archive of them.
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

const made = (source) => Object.entries(metafile.outputs).find(([, output]) => output.entryPoint?.endsWith(source));
const [script, { imports }] = made("main.jsx");
const links = [
  `<link rel="icon" href="/${Object.keys(metafile.outputs).find((path) => path.endsWith(".svg"))}">`,
  `<link rel="stylesheet" href="/${made("main.css")[0]}">`,
  ...imports
    .filter(({ kind }) => kind === "import-statement")
    .map(({ path }) => `<link rel="modulepreload" href="/${path}">`),
  `<script type="module" src="/${script}"></script>`,
];
writeFileSync("index.html", readFileSync(join(web, "index.html"), "utf8").replace("<!-- assets -->", links.join("")));
