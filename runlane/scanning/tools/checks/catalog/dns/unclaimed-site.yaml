id: unclaimed-site
name: Name that points to an unclaimed site at a hosting provider
severity: medium
description: >-
  The hosting provider has no site for this name. Unless the provider has verified your ownership of the
  domain, another customer can claim the name.
remediation: Delete the name's `CNAME` or `A` record, or add the name to your own account at the provider.
cwe: [CWE-672]
references: ['https://github.com/EdOverflow/can-i-take-over-xyz']
http:
  paths: [/]
  names_only: true
  status: [402, 403, 404, 410]
  # GitHub, Heroku, Azure, Pantheon, Ghost, Help Scout, ngrok, YouTrack, Hatena, Shopify, Tumblr, Uberflip,
  # Vercel, Wix, Pingdom, Surge and Netlify
  match:
    - "(?i)(?P<evidence>There isn.{1,6}t a GitHub Pages site here\
      |herokucdn\\.com/error-pages/no-such-app|<title>No such app<\
      |Error 404 - Web app not found|404 Web Site not found\
      |404 error unknown site!|Failed to resolve DNS path for this host\
      |No settings were found for this company|Tunnel \\S+ not found\
      |is not a registered InCloud YouTrack|404 Blog is not found\
      |Sorry, this shop is currently unavailable|looking for doesn.{1,6}t currently exist at this address\
      |does not provide a hub|\\bDEPLOYMENT_NOT_FOUND\\b|Domain Isn.{1,6}t Connected To A Website Yet\
      |Sorry, couldn.{1,6}t find the status page|project not found.*surge\\.sh\
      |^Not Found - Request ID:)"
