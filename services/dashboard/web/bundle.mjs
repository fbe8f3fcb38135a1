// Bundles the page with esbuild. The argument is the directory with the sources. The script writes index.html and the
// gzipped files of assets/ into the current directory, which must have node_modules. The service's build.rs runs it.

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
