// The site's search worker, which ranks sections with BM25. build.py installs it in place of Zensical's, which
// requires every word of the query and so finds nothing for most whole questions.

// The message types of Zensical's search dialog. tests/e2e/test_docs_site.py fails if they change.
const SETUP = 0, READY = 1, QUERY = 2, RESULT = 3;

const MAX_RESULTS = 30;
const SATURATION = 1.5; // BM25's k1
const LENGTH_NORMALIZATION = 0.6; // BM25's b
const HEADING_WEIGHT = 5;
const PAIR_WEIGHT = 0.7;
const PAGE_TITLE_WEIGHT = 1.2; // A page's introduction outranks a section that matches equally well.
const SAME_PAGE_WEIGHT = 0.85;
const BACKGROUND_WEIGHT = 0.65;
// A section's location is an absolute URL.
const BACKGROUND_PAGES = /\/(generated|reference\/sdk)\/|CHANGELOG|CONTRIBUTING|benchmarks|chaos|crash-|extending/;

// Tags and entities match too, so that no word is found inside them.
const TOKEN = /<[^>]*>|&#?\w+;|([a-z0-9]+)/gi;
const STOP_WORDS = new Set(
  `a an and any are as at be by can could do does doesn don for from get has have how i if in into is it its me my of on
  or our s should so some something t that the their them there this to us use want we what when where which will
  with would you your runlane`.split(/\s+/),
);
const SYNONYMS = new Map(
  [
    "finding vulnerability vuln", "host asset", "member user colleague teammate", "ticket issue", "delete remove",
    "alert notify notification", "console ui", "exclude exclusion blacklist blocklist", "install installation",
    "deploy deployment", "expire expiry expiration", "certificate cert", "tls ssl", "kubernetes k8s",
    "postgresql postgres", "memory ram", "workspace tenant", "2fa mfa", "compare comparison versus vs",
    "keep kept", "application app", "workflow flow", "parallel parallelism",
  ].flatMap((group) => group.split(" ").map(stem).map((term, _, [first]) => [term, first])),
);

function stem(word) {
  if (/^findings?$/.test(word)) return "finding"; // Not a form of "find".
  return word
    .replace(/(?<=..)ie[sd]$/, "y")
    .replace(/(?<=..[^su])s$/, "")
    .replace(/(?<=....at)ion$|(?<=ic)ally$|(?<=.....)ly$/, "")
    .replace(/(?<=...)(ing|ed|e)$/, "")
    .replace(/(?<=..)([glnpt])\1$/, "$1");
}

function tokenize(html) {
  return [...html.matchAll(TOKEN)].flatMap(({ 1: word, index: start }) => {
    if (!word || STOP_WORDS.has(word.toLowerCase())) return [];
    const term = stem(word.toLowerCase());
    return { term: SYNONYMS.get(term) ?? term, start, end: start + word.length };
  });
}

/** Return the words, followed by each pair of neighbors, so that a phrase outranks the same words apart. */
function addPairs(words) {
  return [...words, ...words.slice(1).map((word, position) => `${words[position]} ${word}`)];
}

/** Return each term's weighted frequency by section id. */
function buildIndex(sections) {
  const index = new Map();
  const meanLength = sections.reduce((sum, { text }) => sum + text.length, 0) / sections.length;
  sections.forEach(({ title, path, text }, id) => {
    if (title === "See also") return; // Its links would compete with the pages that they lead to.
    const textWeight = 1 / (1 + LENGTH_NORMALIZATION * (text.length / meanLength - 1));
    for (const [field, weight] of [[title, HEADING_WEIGHT], [path.at(-1) ?? "", 1], [text, textWeight]]) {
      for (const term of addPairs(tokenize(field).map(({ term }) => term))) {
        const frequencies = index.get(term) ?? new Map();
        index.set(term, frequencies.set(id, (frequencies.get(id) ?? 0) + weight));
      }
    }
  });
  return index;
}

/** Return the query's terms. An unknown last one may be unfinished, so it becomes its most common completion. */
function parseQuery(query, index) {
  const words = tokenize(query).map(({ term }) => term);
  if (words.length && !index.has(words.at(-1))) {
    const start = words.pop();
    const completions = [...index.keys()].filter((term) => term.startsWith(start));
    words.push(completions.sort((a, b) => index.get(b).size - index.get(a).size)[0]);
  }
  return new Set(addPairs(words).filter((term) => index.has(term)));
}

/** Return the ids of the best sections, best first. */
function rank(terms, sections, index) {
  const scores = new Map();
  for (const term of terms) {
    const rarity = Math.log(1 + sections.length / index.get(term).size) * (term.includes(" ") ? PAIR_WEIGHT : 1);
    for (const [id, frequency] of index.get(term)) {
      const { location, level } = sections[id];
      const weight = BACKGROUND_PAGES.test(location) ? BACKGROUND_WEIGHT : level === 1 ? PAGE_TITLE_WEIGHT : 1;
      scores.set(id, (scores.get(id) ?? 0) + (weight * rarity * frequency) / (frequency + SATURATION));
    }
  }
  const sortIds = () => [...scores.keys()].sort((a, b) => scores.get(b) - scores.get(a));
  // Each further section of a page counts for less, so that one page does not fill the first results.
  const pageWeights = new Map();
  for (const id of sortIds()) {
    const [page] = sections[id].location.split("#");
    const weight = pageWeights.get(page) ?? 1;
    scores.set(id, scores.get(id) * weight);
    pageWeights.set(page, weight * SAME_PAGE_WEIGHT);
  }
  return sortIds();
}

/** Return the ids of the SDK reference's entries for a query that is written as code, like `Workflow.step` or `@task`. */
function findReference(query, sections) {
  const name = query.trim().replace(/^@|\(\)$/g, "");
  if (!/[A-Z._@(]/.test(query)) return [];
  const isEntry = ({ location }) => location.includes("/reference/sdk/") && location.endsWith(`.${name}`);
  return [...sections.keys()].filter((id) => isEntry(sections[id]));
}

function highlight(section, terms) {
  return ["title", "text"].map((field) => {
    const found = tokenize(section[field]).filter(({ term }) => terms.has(term));
    const ranges = found.map(({ start, end }) => ({ start, end, value: end - start }));
    return { field, value: { highlight: { ranges } } };
  });
}

let sections, index;
self.onmessage = ({ data: { type, data } }) => {
  if (type === SETUP) {
    sections = data.items;
    index = buildIndex(sections);
    self.postMessage({ type: READY });
  } else if (type === QUERY) {
    const terms = parseQuery(data.input, index);
    const ids = new Set([...findReference(data.input, sections), ...rank(terms, sections, index)]);
    const items = [...ids].slice(0, MAX_RESULTS).map((id) => ({ id, matches: highlight(sections[id], terms) }));
    self.postMessage({ type: RESULT, data: { items, pagination: { total: items.length } } });
  }
};
