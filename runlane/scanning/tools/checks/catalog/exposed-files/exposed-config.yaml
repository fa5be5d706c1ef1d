id: exposed-config
name: Exposed configuration with a secret
severity: high
description: The web server hands out a configuration file that sets a password or secret key.
remediation: >-
  Move the configuration file out of the web server's `root` or `DocumentRoot`, and rotate every secret in it.
cwe: [CWE-538]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Secrets_Management_Cheat_Sheet.html']
tested_with: nginx
http:
  paths:
    - /config.json
    - /config.yml
    - /config.yaml
    - /config.ini
    - /config/database.yml
    - /appsettings.json
    - /application.properties
    - /application.yml
    - /settings.py
    - /web.config
    - /docker-compose.yml
    - /secrets.json
    - /credentials.json
    - /.vscode/sftp.json
  also_at: '(?i)(config|settings|secret|credential)[^/]*\.(json|ya?ml)(\.\w+)? |\.(ini|toml|properties|conf|config)(\.\w+)? '
  absent: '(?i)<(!doctype html|html|body)'
  format: file
  match:
    - '(?im)[\w-]{0,30}(?P<evidence>password|passwd|secret|secret_?key|private_key)(["'']?[ \t]*[=:][ \t]*["''][^\s"''$<{*][^\s"'']{2,}["'']|[ \t]*[=:][ \t]*\w[^\s"''(\[]{5,}(\r?$|[;"]))'
  # The names of links and switches, and values that are locations, references, labels in any language or placeholders.
  ignore: '(?i)^(forgot|reset|change|lost|show|hide|confirm|require|remember|allow|enable)[a-z]{0,3}[_-]?(pass|secret)|^[^=:]*[=:][ \t]*["'']?(https?://[^@]*$|[#.~]*(?-i:/[a-z0-9/._?=-]*)\W*$|(?-i:Passwor[dt]|Contrasenya|Mot[_-][Dd]e[_-][Pp]asse|Palavra-[Pp]asse|Kata[_-]?[Ss]andi|Adgangskode|Geheimnis|[GH]eslo|Kennwort|Lozinka|Parol[ae]|Parool|Passord|Salasana|Se[cg]re[td]o|Senha|Wachtwoord|[A-Za-z-]*(([\x80-\xff]|\\u[0-9a-fA-F]{4})[A-Za-z-]*)+|[A-Z]+_[A-Z_]+|([a-z]+\.){2,}\w+)\W*$|%\w+%|@\w+@|ENC[(\[]|(process\.)?env[.:]|your|example|placeholder|xxx|(true|false|null|none|undefined|required|optional|enabled|disabled|string|redacted|todo|(change|replace)[_-]?me)\W*$)'
