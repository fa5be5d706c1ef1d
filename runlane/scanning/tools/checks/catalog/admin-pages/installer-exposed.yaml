id: installer-exposed
name: Unfinished installation
severity: critical
description: The first visitor can complete the setup and become the administrator.
remediation: >-
  Finish the setup from a private address, or remove the application. Delete the installer, such as Joomla's
  `installation` folder, and check for accounts that you did not create.
cwe: [CWE-306]
references: ['https://cwe.mitre.org/data/definitions/306.html']
tested_with: WordPress
http:
  paths: [/]
  also_at: 'html$'
  match:
    - '<title>\s*(?P<evidence>WordPress &rsaquo; (Installation|Setup Configuration)|Installation - +(Gitea|Forgejo|Gogs)|Choose language \| Drupal|Joomla\S* (Web )?Installer|Matomo[^<]{0,20}(&rsaquo;|›) Installation)|name="adminlogin".*name="adminpass"'
