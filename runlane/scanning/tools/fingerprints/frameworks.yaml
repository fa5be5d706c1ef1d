# Languages, frameworks and libraries. The format is in docs/reference/fingerprints.md.

Apache Struts:
  cpe: apache:struts apache:struts_1 apache:struts_2
  markers:
    - {in: cookie, match: '^org\.apache\.struts\.', source: whatweb/apache-struts}
    - {in: title, match: '^Struts Problem Report$', source: nuclei/technologies/fingerprinthub-web-fingerprints}
ASP.NET:
  aliases: [Microsoft ASP.NET]
  markers:
    - {in: header:x-powered-by, match: '\bASP\.NET\b', source: wappalyzer/m}
    - {in: header:x-aspnet-version, match: '^{version}', example: «4.0.30319», source: wappalyzer/m}
    - {in: cookie, match: '^ASP\.NET_SessionId$', source: recog/http_cookies}
Bootstrap:
  cpe: getbootstrap:bootstrap
  markers:
    - {in: asset, match: '/bootstrap[@/](\d+\.\d+\.\d+)/', example: /npm/bootstrap@«5.3.0»/a.js, source: wappalyzer/b}
Django:
  cpe: djangoproject:django
  markers:
    - {in: cookie, match: '^csrftoken$', source: 'https://github.com/django/django/blob/199e53aa7194ef54dde5bd50b8bfb2a82ad77edd/docs/howto/csrf.txt'}
    - {in: title, match: '^The install worked successfully!|\| Django site admin$|^DisallowedHost\s+at /', example: Log in | Django site admin, source: nuclei/technologies/default-django-page}
Express:
  aliases: [Node.js Express framework]
  markers:
    - {in: header:x-powered-by, match: '^Express$', source: wappalyzer/e}
    - {in: cookie, match: '^connect\.sid$', source: 'https://github.com/expressjs/session/blob/2c9512fb790e4bf80b3b62305eb8078028607785/README.md'}
Java Servlet:
  markers:
    - {in: cookie, match: '^JSESSIONID$', source: recog/http_cookies}
jQuery:
  markers:
    - {in: asset, match: '/jquery[.-](\d+\.\d+(?:\.\d+)?)(?:\.slim)?(?:\.min)?\.js', example: /js/jquery-«3.7.1».min.js, source: wappalyzer/j}
    - {in: asset, match: '/jquery[@/](\d+\.\d+\.\d+)/(?:dist/)?jquery(?:\.slim)?(?:\.min)?\.js', example: /libs/jquery/«2.2.4»/jquery.min.js, source: wappalyzer/j}
    # `v` usually holds the site's own version. So may WordPress's `ver`, so it must be one of jQuery's release lines.
    - {in: asset, match: '(?:^|/)jquery(?:\.slim)?(?:\.min)?\.js\?ver=((?:1\.(?:[4-9]|1[0-2])|2\.[0-2]|3\.[0-7])\.[0-4])(?:-wp)?(?:$|&)', example: '/js/jquery.js?ver=«1.12.4»', source: wappalyzer/j}
Laravel:
  cpe: laravel:laravel laravel:framework
  markers:
    - {in: cookie, match: '^laravel_session$', source: recog/http_cookies}
Next.js:
  aliases: [nextjs]
  cpe: vercel:next.js
  markers:
    - {in: header:x-powered-by, match: '\bNext\.js\b{/version}', example: Next.js, source: wappalyzer/n}
    - {in: asset, match: '/_next/static/', source: 'https://github.com/vercel/next.js/blob/27f9e07ad12c71a9d144836ccf92d478ae876587/docs/01-app/03-api-reference/05-config/01-next-config-js/assetPrefix.mdx'}
Nuxt:
  aliases: [Nuxt.js]
  markers:
    - {in: asset, match: '/_nuxt/', source: nuclei/technologies/tech-detect}
OpenSSL:
  markers:
    - {in: header:server, match: '\bOpenSSL\b{/version}', example: OpenSSL/«1.1.1k», source: recog/http_servers}
PHP:
  cpe: php:php php_group:php php:fastcgi_process_manager
  markers:
    - {in: header:x-powered-by, match: '\bPHP\b{/version}', example: PHP/«8.2.7», source: recog/http_xpoweredby}
    - {in: header:server, match: '\bPHP\b{/version}', example: PHP/«5.4.16», source: recog/http_servers}
    - {in: cookie, match: '^PHPSESSID$', source: recog/http_cookies}
Python:
  aliases: [CPython]
  markers:
    - {in: header:server, match: '\bC?Python\b{/version}', example: Python/«3.11.2», source: recog/http_servers}
Ruby on Rails:
  cpe: rubyonrails:rails rails:ruby_on_rails rails:rails
  markers:
    - {in: cookie, match: '^_rails_session$', source: 'https://github.com/rails/rails/blob/01cc50f550909854483bd933867b5ddc7f0f237b/railties/lib/rails/application/finisher.rb'}
    - {in: meta:csrf-param, match: '^authenticity_token$', source: wappalyzer/r}
Spring Boot:
  cpe: vmware:spring_boot
  markers:
    - {in: body, match: '^<html><body><h1>Whitelabel Error Page', source: nuclei/technologies/springboot-whitelabel}
Telerik UI:
  cpe: telerik:ui_for_asp.net_ajax progress:telerik_ui_for_asp.net_ajax telerik:user_interface_for_asp.net_ajax
  markers:
    - {in: asset, match: '^/Telerik\.Web\.UI\.WebResource\.axd', source: whatweb/telerik}
ThinkPHP:
  cpe: thinkphp:thinkphp
  markers:
    - {in: header:x-powered-by, match: '^ThinkPHP', source: wappalyzer/t}
