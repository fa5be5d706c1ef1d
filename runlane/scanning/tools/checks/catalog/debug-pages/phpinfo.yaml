id: phpinfo
name: phpinfo() page
severity: medium
description: The page shows PHP settings and environment variables, which may include secrets.
remediation: Delete the script, add phpinfo to `disable_functions`, and rotate any secret in the environment.
cwe: [CWE-200]
references: ['https://www.php.net/manual/en/function.phpinfo.php']
nuclei: [phpinfo-files]
tested_with: Apache
http:
  paths: [/, /phpinfo.php, /info.php, /test.php, /i.php]
  also_at: 'html$'
  match:
    - '<title>(?P<evidence>PHP \S+)?( - )?phpinfo\(\)</title>'
    - '<td class="e">'
