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
    - '<title>\s*(?P<evidence>WordPress &rsaquo; (Installation|Setup Configuration)|Installation - +(Gitea|Forgejo|Gogs)|Choose language \| Drupal|Joomla\S* (Web )?Installer|Matomo[^<]{0,20}(&rsaquo;|›) Installation)|name="adminlogin".*name="adminpass"'
