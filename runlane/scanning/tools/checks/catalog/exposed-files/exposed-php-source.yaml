id: exposed-php-source
name: Exposed PHP source or backup
severity: high
description: The web server hands out PHP code as text, which often contains database passwords.
remediation: >-
  Delete the copy, or let PHP handle `.php` files again. Deny `.bak`, `.old` and `.swp` files, and rotate
  every secret in the code.
cwe: [CWE-530]
references: ['https://cwe.mitre.org/data/definitions/530.html']
nmap: [http-config-backup]
tested_with: Apache
http:
  paths:
    - /config.php.bak
    - /config.php.old
    - /config.php~
    - /config.php.save
    - /.config.php.swp
    - /config.inc
    - /wp-config.php.bak
    - /wp-config.php.old
    - /wp-config.php~
    - /wp-config.php.save
    - /.wp-config.php.swp
    - /configuration.php.bak
    - /index.php.bak
    - /config.php
    - /wp-config.php
  also_at: '\.(php\S+|inc) '
  match: ['^(\xef\xbb\xbf)?\s*<\?php|^b0VIM ']
