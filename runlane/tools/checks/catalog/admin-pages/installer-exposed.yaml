id: installer-exposed
name: Unfinished installation
severity: high
description: The first visitor can complete the setup and become the administrator.
remediation: Finish the installation, or remove the application.
cwe: [CWE-306]
tested_with: WordPress
http:
  paths: [/]
  match:
    - '<title>\s*(?P<evidence>WordPress &rsaquo; (Installation|Setup Configuration)|Installation - +(Gitea|Forgejo|Gogs)|Choose language \| Drupal|Joomla[^<]*Installer|Matomo[^<]*Installation)|name="adminlogin"'
