// The modules that `bundle.mjs` generates from `docs/runbooks/`.

/** The alerts that have a runbook. */
declare module "runbooks:names" {
  const names: string[];
  export default names;
}

/** The content of each runbook, by the name of its alert. */
declare module "runbooks:pages" {
  const pages: Record<string, import("./types.d.ts").Markup[]>;
  export default pages;
}
