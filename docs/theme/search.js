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

  /** Words that questions contain whatever they are about. */
  const FILLER = /^(\d|support(s|ed)?|fail(s|ed|ing)?|work(s|ing)?|us(e|ing)|error|issue|problem|unable|doesn|t)$/;

  const pageOf = (id) => window.search.doc_urls[id].split("#")[0];
  const weightOf = (page) => PAGE_WEIGHTS.find(([prefix]) => page.startsWith(prefix))?.[1] ?? 1;
  const processTerm = (word) => (elasticlunr.stopWordFilter(word) ? elasticlunr.stemmer(word) : null);
  const wordsOf = (text) => text.toLowerCase().match(/[\p{L}\p{N}]+/gu) ?? [];

  /** Also returns each hyphenated word in one piece, so that "wifi" finds "Wi-Fi". */
  function tokenize(text) {
    const hyphenated = text.toLowerCase().match(/[a-z]+(-[a-z]+)+/g) ?? [];
    return [...wordsOf(text), ...hyphenated.map((word) => word.replaceAll("-", ""))];
  }

  function rewrite(query) {
    const words = wordsOf(query);
    const specific = words.filter((word) => !FILLER.test(word));
    const withSynonym = (word) => (Object.hasOwn(SYNONYMS, word) ? [...wordsOf(SYNONYMS[word]), word] : word);
    return (specific.length > 0 ? specific : words).flatMap(withSynonym).join(" ");
  }

  /** Returns a function that scores documents for a query, from 0 to 1, with the best document first. */
  function scorer(documents) {
    const index = new MiniSearch({ fields: ["title", "body"], tokenize, processTerm });
    index.addAll(documents);
    // The reader may still be typing the last word.
    const prefix = (term, position, terms) => position === terms.length - 1 && term.length > 3;
    return (query) => {
      const results = index.search(query, { boost: { title: 1.5 }, prefix });
      return results.map(({ id, score }) => [id, score / results[0].score]);
    };
  }

  /**
   * Indexes the sections, which are keyed by their IDs, and returns the one method that mdBook calls. A page's rank is
   * the sum of two scores: that of its best section, and that of the page as a whole.
   */
  function buildIndex(sections) {
    const pages = [...Map.groupBy(Object.values(sections), ({ id }) => pageOf(id))].map(([id, parts]) => ({
      id,
      title: parts.map(({ title }) => title).join(" "),
      body: parts.map(({ body }) => body).join(" "),
    }));
    const [scoreSections, scorePages] = [scorer(Object.values(sections)), scorer(pages)];
    const search = (text) => {
      const query = rewrite(text);
      const pageScores = new Map(scorePages(query));
      const results = [...Map.groupBy(scoreSections(query), ([id]) => pageOf(id))].map(([page, [[id, score]]]) => ({
        ref: id,
        doc: sections[id],
        score: (score + pageScores.get(page)) * weightOf(page),
      }));
      return results.sort((one, other) => other.score - one.score);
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
