id: phpinfo
name: phpinfo() page
severity: medium
description: The page shows PHP settings and environment variables, which may include secrets.
remediation: Delete the script.
cwe: [CWE-200]
nuclei: [phpinfo-files]
tested_with: Apache
http:
  paths: [/, /phpinfo.php, /info.php, /test.php, /i.php]
  match:
    - '<title>(?P<evidence>PHP \S+)?( - )?phpinfo\(\)</title>'
    - '<td class="e">'
