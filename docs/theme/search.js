// Ranks the results of mdBook's search with MiniSearch, and shows only the best section of each page.
//
// mdBook's own ranking gives a common word in a heading more weight than a rare word in the text, so it often buries
// the page that answers a question. This script keeps mdBook's search box and its list of sections, and replaces only
// the function that loads its index. `cargo book` copies MiniSearch into the site, and checks the ranking. Without the
// library, mdBook's own ranking applies.

(() => {
  /** Words that readers bring from other tools, each with the term that these pages use. */
  const SYNONYMS = {
    aarch64: "arm64",
    admin: "administrator",
    agent: "worker",
    airgap: "air-gapped",
    airgapped: "air-gapped",
    apiserver: "API server",
    card: "NIC",
    cert: "certificate",
    certs: "certificate",
    cidr: "subnet",
    config: "configuration",
    controlplane: "control plane",
    dualstack: "dual stack",
    extension: "layer",
    extensions: "layer",
    ha: "high availability",
    hostname: "host name",
    hp: "HPE",
    k8s: "Kubernetes",
    lb: "load balancer",
    letsencrypt: "ACME",
    loadbalancer: "load balancer",
    master: "control plane",
    masters: "control plane",
    nameserver: "name server",
    nameservers: "name server",
    netboot: "network boot",
    offline: "air-gapped",
    ram: "memory",
    secureboot: "Secure Boot",
    timezone: "time zone",
    uninstall: "reset",
    update: "upgrade",
    vip: "virtual IP",
    vm: "virtual machine",
  };

  /** Pages that use many words without answering an administrator's question, each with a factor for its score. */
  const PAGE_WEIGHTS = [
    ["development/", 0.3],
    ["reference/benchmarks", 0.5],
    ["reference/machine-api", 0.4],
    ["reference/metrics", 0.5],
    ["runbooks/", 0.7],
  ];

  const pageOf = (id) => window.search.doc_urls[id].split("#")[0];
  const weightOf = (id) => PAGE_WEIGHTS.find(([prefix]) => pageOf(id).startsWith(prefix))?.[1] ?? 1;
  const tokenize = (text) => text.toLowerCase().split(/[^\p{L}\p{N}]+/u);
  const processTerm = (word) => (word && elasticlunr.stopWordFilter(word) ? elasticlunr.stemmer(word) : null);

  /** Indexes the sections, which are keyed by their IDs. The result has the one method that mdBook calls. */
  function buildIndex(sections) {
    const index = new MiniSearch({ fields: ["title", "breadcrumbs", "body"], tokenize, processTerm });
    index.addAll(Object.values(sections));
    const search = (query) => {
      const words = tokenize(query).flatMap((word) => (Object.hasOwn(SYNONYMS, word) ? [word, SYNONYMS[word]] : word));
      const results = index.search(words.join(" "), {
        boost: { title: 2, breadcrumbs: 0.5 },
        boostDocument: weightOf,
        // The reader may still be typing the last word.
        prefix: (term, position, terms) => position === terms.length - 1 && term.length > 3,
      });
      const byPage = Map.groupBy(results, (result) => pageOf(result.id));
      return [...byPage.values()].map(([best]) => ({ ref: best.id, doc: sections[best.id] }));
    };
    return { search };
  }

  const script = document.createElement("script");
  // mdBook defines `path_to_root` on every page.
  script.src = `${path_to_root}minisearch.js`;
  script.onload = () => {
    elasticlunr.Index.load = (serialized) => buildIndex(serialized.documentStore.docs);
  };
  document.head.append(script);
})();
