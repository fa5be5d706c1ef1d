# The built-in pack. To add to it, write a pack with `extends: security`.
name: security

# Patterns that find subject IDs in prose, most preferred first. All patterns ignore case.
subjects:
  - '\bCVE-\d{4}-\d{4,12}\b'
  - '\bGHSA(?:-[a-z0-9]{4}){3}\b'

# Ingestion mode by format, such as `pdf: retrieval`. The default is graph.
modes: {}

# Products that need aliases or a version scheme, or that are to be found in prose.
# An alias is a name, vendor/name or ecosystem/name.
# Schemes: server (the default), openssh, semver, pypi, maven and gem.
# A scanned version with fewer than `version_parts` parts (default 2) is too vague to match.
products:
  apache-httpd:
    aliases: [apache, apache2, apache http server, apache/http server, apache/httpd]
    version_parts: 3
  caddy: {aliases: [go/github.com/caddyserver/caddy/v2], scheme: semver}
  dropbear: {aliases: [dropbear ssh, dropbear sshd]}
  drupal: {aliases: [drupal core, packagist/drupal/core], version_parts: 3}
  exim: {aliases: [exim smtpd]}
  grafana: {aliases: [go/github.com/grafana/grafana], scheme: semver}
  gunicorn: {aliases: [benoitc/gunicorn, pypi/gunicorn], scheme: pypi}
  haproxy: {version_parts: 3}
  jenkins: {aliases: ["maven/org.jenkins-ci.main:jenkins-core"]}
  jetty: {aliases: [eclipse jetty, jetty.project, "maven/org.eclipse.jetty:jetty-server"]}
  jquery: {aliases: [npm/jquery], scheme: semver}
  lighttpd: {version_parts: 3}
  mariadb: {version_parts: 3}
  mysql: {aliases: [mysql server], version_parts: 3}
  nginx: {aliases: [nginx open source], version_parts: 3}
  node: {aliases: [nodejs, node.js], scheme: semver}
  openresty: {version_parts: 3}
  openssh: {scheme: openssh}
  openssl: {version_parts: 3}
  php: {version_parts: 3}
  postgresql: {aliases: [postgresql db]}
  proftpd: {version_parts: 3}
  python: {aliases: [cpython], scheme: pypi, version_parts: 3}
  redis: {aliases: [redis key-value store], version_parts: 3}
  tomcat: {aliases: [apache tomcat, tomcat9, tomcat10, tomcat11, "maven/org.apache.tomcat:tomcat"], version_parts: 3}
  valkey: {version_parts: 3}
  vsftpd: {version_parts: 3}
  werkzeug: {aliases: [pypi/werkzeug, werkzeug httpd], scheme: pypi}
  wordpress: {}

# Other products whose names in prose contain one of the aliases above.
lookalikes:
  - '\bapache (?!http|tomcat|web server|security|version)(?-i:[A-Z][a-z])\w+'
  - '\bnginx (?:plus|unit|ingress|proxy manager|app protect)\b'
  - '\b(?:wordpress|jenkins|drupal|jquery|node\.js|python|php) (?:\w+ ){0,3}?(?:plugin|theme|package|library|ui)\b'

# Each predicate is a section of an article. Types: text, enum, date, version and range.
# Patterns read prose. They may use {version}, {range}, the lists {versions} and {ranges}, and filler {words}.
# `half_life_days` (default 90) sets how quickly an unconfirmed fact becomes stale.
# `patterns` read claims. If a model is configured, it also proposes claims for the predicates that have `evidence`.
# The clause that it quotes must match `requires`, must not match `excludes`, and must contain the value.
predicates:
  severity:
    title: Severity
    type: enum
    values: [none, low, medium, high, critical]
    synonyms: {minor: low, moderate: medium, important: high, major: high}
    policy: rank
    patterns:
      - '\bseverity(?: level| rating)?(?::\s*|\n+| [-–] )(?:[\d.]+ )?(?P<value>[a-z]+)'
      - '\((?P<value>low|medium|moderate|high|important|critical)\)'
      - '\b(?:rated(?: as)?|severity is|is an?)\s(?P<value>low|medium|moderate|high|critical)(?=[\s-]severity|[.,;]|$)'
    evidence:
      description: How severe the flaw is.
      requires: '\b(?:sever|serious|rated|rating|rates? (?:it|th)|consider|classif|deem|regard|assess|risk|(?:issue|flaw|bug|problem|vulnerability)\b)'
      excludes: '\b(?:less|more|than|(?:high|low|critical|major|minor|important) (?!(?:and|but|for|in|because|severity|risk|impact|security|issue|flaw|bug|problem|vulnerability)\b)[a-z]+)\b'
      values:
        high: 'high|important|major|serious|severe'
        none: '(?:rated(?: as)?|severity(?: is|:)?) none|no security (?:impact|risk)'
  exploitation:
    title: Exploitation
    type: enum
    values: [none, poc, active]
    policy: highest
    patterns:
      - '^exploitation:\s*(?P<value>[a-z]+)$'
    evidence:
      description: Whether attackers use the flaw, or only a proof of concept exists.
      requires: 'exploit|attack|abus|in the wild|proof.of.concept|\bpoc\b'
      excludes: '\b(?:can|could|may|will|soon|likely)\b'
      values:
        none: '(?:no|not aware of|unaware of|not (?:seen|been|observed))(?:\s\w+){0,4}\s(?:exploit\w*|attacks?|abused?)'
        poc: 'proof.of.concept|poc|exploit code|public exploit'
        active: 'in the wild|active(?:ly)? (?:exploit|attack|abus)\w*|(?:being|been) (?:exploited|abused)|(?:already|are|been|seen|observed)(?:\s\w+)?\s(?:exploit(?:ing)?|abus(?:e|ing)|us(?:e|ing) (?:it|th(?:is|e) (?:flaw|bug|issue|vulnerability)))|ongoing attacks'
  affected:
    title: Affected versions
    type: range
    per_product: true
    policy: parallel
    patterns:
      - '(?:^|(?<=\. ))(?:versions )?(?:vulnerable|affected|affects|impacted)(?: versions?| products?)?(?::\s*|\n+){words}(?P<value>{ranges})'
      # A list that repeats the product's name on each line.
      - '^(?:versions )?affected(?: versions)?:?\s+(?P<name>(?:[a-z]+ ){1,4})(?P<value>{range}(?:\n+(?P=name){range})+)'
      - '\baffects\s(?:[\w ]{1,40}:\s)?{words}(?P<value>{ranges})'
      - '(?<![\w.])(?P<value>{ranges})(?:\s\(inclusive\))?\s(?:(?:is|are)\s(?:affected|vulnerable)|allows?\s(?:\w+\s){0,5}attack(?:ers?|s)?|(?:has|have|contains?)\san?\s(?:[\w-]+\s){0,4}(?:vulnerability|flaw|overflow|injection))\b'
      - '\b(?:found|discovered|exists)\sin\s{words}(?=before|prior|through|up\sto)(?P<value>{ranges})'
    evidence:
      description: The vulnerable versions, in the words of the text.
      requires: '\b(?:vulnerab|affect|flaw|bug|defect|issue|weakness|regression|overflow|injection|bypass|race|crash|leak|expos|disclos|attack|suffer|allow|lets?\b|permit|at risk)'
      excludes: '\b(?:absent|without|fix|patch|resolve[sd]?\b|correct|address(?:es|ed)|clos(?:es|ed)|remov|repair|remed|mitigat|prevent|gone|safe|immune|free of|unaffected|upgrad|updat|install|introduc)'
  unaffected: {title: Unaffected versions, type: range, per_product: true, policy: union}
  platform: {title: Only on, type: text, per_product: true, policy: union}
  fixed_in:
    title: Fixed in
    type: version
    per_product: true
    policy: union
    patterns:
      - '^(?:not vulnerable|fixed|patched)(?: in| versions?)?(?::\s*|\n+){words}(?P<value>{versions})'
      - '\b(?:(?:fixed|patched|resolved)\sin|(?:upgrade|update)\sto)\s{words}(?P<value>{versions})'
    evidence:
      description: The version that fixes the flaw.
      requires: '\b(?:fix|patch|resolve[sd]?\b|correct(?:s|ed|ion)|address(?:es|ed)|clos(?:es|ed)|repair|remed|gone|(?:upgrad|updat|mov)\w+ to)'
      excludes: '\b(?:users? of|running|still|will|needs?|awaits?|lacks?|introduc\w+|is (?:vulnerable|affected))\b|\b(?:for|from|of the \w+ in|(?:fix|patch|resolv|correct|address|clos|repair)\w* (?:an?|the) (?:\w+ ){1,3}in) (?:\w+ ){0,2}{version}'
  cvss:
    title: CVSS vectors
    type: text
    policy: union
    patterns:
      - '\b(?P<value>CVSS:[34]\.\d(?:/[A-Z]{1,3}:[A-Z]+){8,32})'

# A model sees these before each text. A claim is its quote, predicate and value.
examples:
  - text: Acme Mail before 7.0.3 leaks tokens. Install version 7.0.3, which closes the hole. Thanks to Kim for the report.
    claims:
      - [Acme Mail before 7.0.3 leaks tokens., affected, before 7.0.3]
      - ["Install version 7.0.3, which closes the hole.", fixed_in, 7.0.3]
  - text: Our office is closed on Monday.
  - text: The bug is being exploited in the wild. We consider it a minor risk.
    claims:
      - [The bug is being exploited in the wild., exploitation, active]
      - [We consider it a minor risk., severity, low]
  - text: This is a serious issue. A crafted file crashes Acme Cache 1.8.2 and earlier. A proof of concept is public.
    claims:
      - [This is a serious issue., severity, high]
      - [A crafted file crashes Acme Cache 1.8.2 and earlier., affected, 1.8.2 and earlier]
      - [A proof of concept is public., exploitation, poc]
