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
  exploitation:
    title: Exploitation
    type: enum
    values: [none, poc, active]
    policy: highest
    patterns:
      - '^exploitation:\s*(?P<value>[a-z]+)$'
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
  cvss:
    title: CVSS vectors
    type: text
    policy: union
    patterns:
      - '\b(?P<value>CVSS:[34]\.\d(?:/[A-Z]{1,3}:[A-Z]+){8,32})'

# If a model is configured, it classifies the values that no pattern above explains.
# `answers` maps each answer to a predicate, or to null for no claim.
questions:
  - pattern: '(?<![\w./:])(?P<value>{version})'
    instruction: Read the sentence from a security advisory and answer the question.
    prompt: Is version {value} vulnerable or fixed?
    answers: {vulnerable: affected, fixed: fixed_in}
    examples:
      - ["A buffer overflow in Acme Proxy 3.1.4 and earlier allows remote code execution.", "3.1.4", vulnerable]
      - ["Users should upgrade to version 5.2.1, which fixes the problem.", "5.2.1", fixed]
      - ["Acme Mail before 7.0.3 leaks session tokens.", "7.0.3", fixed]
      - ["This issue affects Acme Cache from 1.0.0 through 1.8.2.", "1.8.2", vulnerable]
