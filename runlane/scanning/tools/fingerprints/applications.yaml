# Web applications. The format is in docs/reference/fingerprints.md.

Adobe ColdFusion:
  aliases: [ColdFusion]
  cpe: adobe:coldfusion
  markers:
    - {in: cookie, match: '^CF(?:ID|TOKEN|GLOBALS)$', example: CFTOKEN, source: recog/http_cookies}
    - {in: title, match: '^ColdFusion Administrator Login$', source: nuclei/exposed-panels/coldfusion-administrator-login}
Apache Airflow:
  aliases: [Airflow]
  cpe: apache:airflow
  markers:
    - {in: title, match: '^Sign In - Airflow$', source: nuclei/exposed-panels/airflow-panel}
Apache OFBiz:
  cpe: apache:ofbiz
  markers:
    - {in: cookie, match: '^OFBiz\.Visitor$', source: nuclei/technologies/apache/apache-ofbiz-detect}
Apache Solr:
  aliases: [Solr]
  cpe: apache:solr
  markers:
    - {in: title, match: '^Solr Admin$', source: recog/html_title}
  version: {match: 'favicon\.ico\?_={version}', example: '<link href="img/favicon.ico?_=«8.11.2»">', source: nuclei/exposed-panels/solr-panel-exposure}
Bitbucket:
  aliases: [Atlassian Bitbucket]
  cpe: atlassian:bitbucket atlassian:bitbucket_server atlassian:bitbucket_data_center
  markers:
    - {in: meta:application-name, match: '^Bitbucket$', source: wappalyzer/a}
  version: {match: 'id="product-version"[^<>]*> v{version}<', example: '<span id="product-version"> v«7.21.0»</span>', source: wappalyzer/a}
Citrix ShareFile:
  cpe: citrix:sharefile_storage_zones_controller citrix:sharefile citrix:content_collaboration
  markers:
    - {in: title, match: '^ShareFile Storage Server$', source: nuclei/technologies/sharefile-storage-server}
Cleo Harmony:
  cpe: cleo:harmony cleo:multiple_products
  markers:
    - {in: header:server, match: '^Cleo Harmony{/version}', example: Cleo Harmony/«5.8.0.21» (Linux), source: nuclei/technologies/cleo-detect}
Cleo LexiCom:
  cpe: cleo:lexicom cleo:multiple_products
  markers:
    - {in: header:server, match: '^Cleo LexiCom{/version}', example: Cleo LexiCom/«5.8.0.21» (Linux), source: nuclei/technologies/cleo-detect}
Cleo VLTrader:
  cpe: cleo:vltrader cleo:multiple_products
  markers:
    - {in: header:server, match: '^Cleo VLTrader{/version}', example: Cleo VLTrader/«5.8.0.21» (Linux), source: nuclei/technologies/cleo-detect}
Commvault:
  cpe: commvault:commvault commvault:command_center commvault:web_server
  markers:
    - {in: body, match: '["''/]commandcenter/wcSSO\.do', example: '<form action="/commandcenter/wcSSO.do">', source: nuclei/exposed-panels/commvault-panel}
Confluence:
  aliases: [Atlassian Confluence]
  cpe: atlassian:confluence_server atlassian:confluence_data_center
  markers:
    - {in: header:x-confluence-request-time, match: '.', example: '1700000000000', source: wappalyzer/a}
    - {in: meta:confluence-base-url, match: '.', example: 'https://wiki.test', source: nuclei/technologies/confluence-detect}
  version: {match: '<meta name="ajs-version-number" content="{version}"', example: '<meta name="ajs-version-number" content="«8.5.1»">', source: nuclei/technologies/confluence-detect}
Consul:
  cpe: hashicorp:consul
  markers:
    - {in: title, match: '^Consul by HashiCorp$', source: recog/html_title}
Craft CMS:
  cpe: craftcms:craft_cms
  markers:
    - {in: header:x-powered-by, match: '\bCraft CMS\b', source: wappalyzer/c}
    - {in: cookie, match: '^(?:CraftSessionId|CRAFT_CSRF_TOKEN)$', example: CraftSessionId, source: wappalyzer/c}
CrushFTP:
  cpe: crushftp:crushftp
  markers:
    - {in: header:server, match: '^CrushFTP HTTP Server', source: nuclei/exposed-panels/crush-ftp-login}
    - {in: title, match: '^CrushFTP (?:WebInterface|- Login)$', example: CrushFTP - Login, source: nuclei/exposed-panels/crush-ftp-login}
CyberPanel:
  cpe: cyberpanel:cyberpanel cyberpersons:cyberpanel
  markers:
    - {in: title, match: '^(?:Login - )?CyberPanel$', example: Login - CyberPanel, source: nuclei/exposed-panels/cyberpanel-panel}
DNN:
  aliases: [DotNetNuke]
  cpe: dnnsoftware:dotnetnuke dotnetnuke:dotnetnuke
  markers:
    - {in: cookie, match: '^(?:DotNetNukeAnonymous|dnn_IsMobile)$', example: dnn_IsMobile, source: wappalyzer/d}
Docusaurus:
  cpe: facebook:docusaurus
  markers:
    - {in: meta:generator, match: '^Docusaurus{/version}', example: Docusaurus v«3.1.0», source: wappalyzer/d}
Drupal:
  cpe: drupal:drupal drupal:core
  markers:
    - {in: header:x-generator, match: '\bDrupal\b{/version}', example: Drupal «10», source: wappalyzer/d}
    - {in: meta:generator, match: '^Drupal{/version}', example: Drupal «7», source: wappalyzer/d}
GeoServer:
  cpe: geoserver:geoserver osgeo:geoserver
  markers:
    - {in: title, match: '^GeoServer: Welcome$', source: nuclei/exposed-panels/geoserver-login-panel}
  version: {match: '<span>GeoServer {version}', example: '<span>GeoServer «2.23.1»</span>', source: nuclei/exposed-panels/geoserver-login-panel}
Ghost:
  cpe: ghost:ghost tryghost:ghost
  markers:
    - {in: meta:generator, match: '^Ghost{/version}', example: Ghost «5.75», source: wappalyzer/g}
Gitea:
  cpe: gitea:gitea go-gitea:gitea
  markers:
    - {in: cookie, match: '^i_like_gitea$', source: recog/http_cookies}
GitLab:
  cpe: gitlab:gitlab gitlab:gitlab_ce gitlab:community
  markers:
    - {in: cookie, match: '^_gitlab_session$', source: recog/http_cookies}
GoAnywhere MFT:
  aliases: [GoAnywhere]
  cpe: fortra:goanywhere_managed_file_transfer helpsystems:goanywhere_managed_file_transfer
Grafana:
  cpe: grafana:grafana grafana_labs:grafana
  markers:
    - {in: title, match: '^Grafana$', source: recog/html_title}
    - {in: body, match: 'window\.grafanaBootData = \{.*"buildInfo":\s*\{[^{}]*"version":\s*"{version}', example: 'window.grafanaBootData = { settings: {"buildInfo":{"hideVersion":false,"version":"«10.2.3»"}}', source: 'https://github.com/grafana/grafana/blob/v10.2.3/public/views/index-template.html'}
  version: {path: api/health, match: '"database":.{0,200}"version":\s*"{version}', example: '{"database": "ok", "version": "«10.2.3»"}', source: nerva/fingerprinters/grafana}
Hugo:
  cpe: gohugo:hugo gohugoio:hugo
  markers:
    - {in: meta:generator, match: '^Hugo{/version}', example: Hugo «0.128.0», source: wappalyzer/h}
Jekyll:
  cpe: jekyllrb:jekyll
  markers:
    - {in: meta:generator, match: '^Jekyll{/version}', example: Jekyll v«4.3.2», source: wappalyzer/j}
Jenkins:
  cpe: jenkins:jenkins jenkins:jenkins_command_line_interface jenkins:jenkins_user_interface
  markers:
    - {in: header:x-jenkins, match: '^{version}', example: «2.426.3», source: wappalyzer/j}
Jira:
  aliases: [Atlassian Jira]
  cpe: atlassian:jira atlassian:jira_server atlassian:jira_data_center
  markers:
    - {in: meta:application-name, match: '^JIRA$', source: wappalyzer/a}
  version: {match: 'title="JiraVersion" value="{version}"', example: '<input title="JiraVersion" value="«9.4.0»">', source: nuclei/technologies/jira-detect}
Joomla:
  cpe: joomla:joomla! joomla!:joomla!
  markers:
    - {in: meta:generator, match: '^Joomla!', source: wappalyzer/j}
  version: {path: /administrator/manifests/files/joomla.xml, match: '<version>{version}</version>', example: '<version>«4.2.7»</version>', source: nuclei/technologies/joomla-detect}
Jupyter:
  aliases: [JupyterLab, Jupyter Notebook, Jupyter Server]
  markers:
    - {in: title, match: '^Jupyter(?:Lab| Notebook| Server)$', example: JupyterLab, source: recog/html_title}
Kibana:
  cpe: elastic:kibana
  markers:
    - {in: header:kbn-name, match: '.', example: kibana, source: wappalyzer/k}
    - {in: header:kbn-version, match: '^{version}', example: «7.17.0», source: wappalyzer/k}
Magento:
  cpe: magento:magento adobe:magento adobe:commerce
  markers:
    - {in: cookie, match: '^X-Magento-Vary$', source: wappalyzer/m}
ManageEngine ADSelfService Plus:
  cpe: zohocorp:manageengine_adselfservice_plus zoho:manageengine
  markers:
    - {in: title, match: '^(?:ManageEngine - )?ADSelfService Plus$', example: ADSelfService Plus, source: nuclei/exposed-panels/zoho/manageengine-adselfservice}
ManageEngine ServiceDesk Plus:
  cpe: zohocorp:manageengine_servicedesk_plus zoho:manageengine_servicedesk_plus
  markers:
    - {in: title, match: '^ManageEngine ServiceDesk Plus(?: - MSP)?$', example: ManageEngine ServiceDesk Plus, source: nuclei/exposed-panels/zoho/manageengine-servicedesk}
MediaWiki:
  cpe: mediawiki:mediawiki wikimedia_foundation:mediawiki
  markers:
    - {in: meta:generator, match: '^MediaWiki{/version}', example: MediaWiki «1.39.5», source: wappalyzer/m}
Microsoft Exchange:
  aliases: [Microsoft Exchange Server, Outlook Web App]
  cpe: microsoft:exchange_server microsoft:exchange
  comparable: false  # It shows a build where advisories name a year and a cumulative update.
  markers:
    - {in: header:x-owa-version, match: '^{version}', example: «15.1.2176.2», source: wappalyzer/o}
    - {in: asset, match: '^/owa/auth/(\d[\d.]+)/themes/', example: /owa/auth/«15.2.1118»/themes/resources/favicon.ico, source: wappalyzer/o}
    - {in: redirect, match: '^/owa/auth/logon\.aspx', source: wappalyzer/o}
Microsoft SharePoint:
  cpe: microsoft:sharepoint_server microsoft:sharepoint
  comparable: false  # It shows a build where advisories name a year.
  markers:
    - {in: header:microsoftsharepointteamservices, match: '^{version}', example: «16.0.0.10337», source: wappalyzer/m}
    - {in: meta:generator, match: '^Microsoft SharePoint', source: wappalyzer/m}
Mitel MiCollab:
  cpe: mitel:micollab
  markers:
    - {in: title, match: '^MiCollab End User Portal', source: nuclei/exposed-panels/mitel-micollab-panel}
  version: {path: /ucs/micollab/version.json, match: '^\{"version":\s*"{version}', example: '{"version":"«9.8.1.5»"}', source: nuclei/technologies/mitel-version-detect}
MOVEit Transfer:
  aliases: [Progress MOVEit]
  cpe: progress:moveit_transfer ipswitch:moveit_dmz
  comparable: false  # Releases have two numberings, such as 15.0.1 and 2023.0.1.
  markers:
    - {in: header:x-moveitisapi-version, match: '^{version}', example: «15.0.1.37», source: wappalyzer/p}
    - {in: asset, match: '^[^:]*stylesheet_MOVEit', example: /templates/stylesheet_MOVEit.css, source: nuclei/technologies/moveit-transfer-detect}
N-able N-central:
  cpe: n-able:n-central
  markers:
    - {in: body, match: '<[^<>]+ class="ncentral"', example: '<body class="ncentral">', source: nuclei/exposed-panels/ncentral-panel}
  version: {match: 'ncentralVersion:\s+"{version}"', example: 'ncentralVersion: "«2025.1.0.22»",', source: nuclei/exposed-panels/ncentral-panel}
Nagios XI:
  cpe: nagios:nagios_xi
  markers:
    - {in: asset, match: '^/nagiosxi/includes/', source: nuclei/exposed-panels/nagios-xi-panel}
    - {in: title, match: '^(?:Login . )?Nagios XI$', example: Nagios XI, source: nuclei/exposed-panels/nagios-xi-panel}
Nexus Repository:
  aliases: [Apache Nexus Repository Manager]
  cpe: sonatype:nexus_repository_manager sonatype:nexus
  markers:
    - {in: title, match: '^(?:Sonatype Nexus Repository|Nexus Repository Manager)$', example: Sonatype Nexus Repository, source: nuclei/exposed-panels/nexus-panel}
  version: {match: '\?_v=(\d+\.\d+\.\d+)', example: '<link href="a.css?_v=«3.68.0»-04">', source: nuclei/exposed-panels/nexus-panel}
Oracle E-Business Suite:
  cpe: oracle:e-business_suite
  markers:
    - {in: redirect, match: '^/OA_HTML/AppsLogin', source: nuclei/exposed-panels/oracle-ebusiness-panel}
    - {in: asset, match: '^/OA_HTML/cabo/', source: nuclei/exposed-panels/oracle-ebusiness-panel}
PaperCut:
  cpe: papercut:papercut_ng papercut:papercut_mf papercut:ng
  markers:
    - {in: title, match: '^PaperCut Login', source: nuclei/exposed-panels/papercut-ng-panel}
phpMyAdmin:
  cpe: phpmyadmin:phpmyadmin
  markers:
    - {in: title, match: '^phpMyAdmin$', source: recog/html_title}
Prometheus:
  markers:
    - {in: title, match: '^Prometheus Time Series Collection', source: recog/html_title}
PRTG Network Monitor:
  cpe: paessler:prtg_network_monitor
  markers:
    - {in: header:server, match: '^PRTG\b{/version}', example: PRTG/«18.1.37.13946», source: whatweb/prtg-network-monitor}
    - {in: asset, match: '^/css/prtgmini\.css\?prtgversion=(\d[\d.]+\d)', example: '/css/prtgmini.css?prtgversion=«23.1.82.2175»', source: whatweb/prtg-network-monitor}
Qlik Sense:
  cpe: qlik:qlik_sense qlik:sense
  comparable: false  # Advisories name months and patches.
  markers:
    - {in: body, match: '<img[^<>]+alt="Qlik.Sense', example: '<img alt="Qlik Sense">', source: nuclei/exposed-panels/qlik-sense-server}
  version: {path: /resources/autogenerated/product-info.json, match: 'qliksenseserver:{version}', example: '"qliksenseserver:«14.129.6»"', source: nuclei/exposed-panels/qlik-sense-server}
Roundcube:
  cpe: roundcube:webmail
  markers:
    - {in: cookie, match: '^roundcube_sessid$', source: recog/http_cookies}
  version: {match: '"rcversion":\s*(\d)(\d\d)(\d\d)\b', example: '"rcversion":10605,', source: nerva/fingerprinters/roundcube}
SAP NetWeaver:
  cpe: sap:netweaver sap:netweaver_application_server_java sap:netweaver_application_server_abap
  comparable: false  # Fixes are notes, which do not change the version.
  markers:
    - {in: header:server, match: '^SAP NetWeaver Application Server{/version}', example: SAP NetWeaver Application Server «7.53» / AS Java 7.50, source: recog/http_servers}
    - {in: header:sap-server, match: '.', example: 'true', source: nuclei/technologies/sap/sap-netweaver-detect}
ScreenConnect:
  aliases: [ConnectWise Control]
  cpe: connectwise:screenconnect connectwise:control
  markers:
    - {in: header:server, match: '^ScreenConnect/(\d[\d.]+)', example: ScreenConnect/«23.9.7.8804»-1234567890, source: recog/http_servers}
    - {in: title, match: '^ConnectWise Control Remote Support Software$', source: nuclei/technologies/connectwise-control-detect}
ServiceNow:
  cpe: servicenow:servicenow servicenow:washington_dc_now_platform
  markers:
    - {in: body, match: '\bNOW\.user\.userID\s*=', example: 'window.NOW.user.userID = "";', source: nuclei/exposed-panels/servicenow-panel}
Sitecore:
  cpe: sitecore:experience_platform sitecore:cms sitecore:xp
  markers:
    - {in: cookie, match: '^SC_ANALYTICS_GLOBAL_COOKIE$', source: wappalyzer/s}
    - {in: title, match: '^Welcome to Sitecore$', source: nuclei/technologies/default-sitecore-page}
  version: {path: /sitecore/shell/sitecore.version.xml, match: '<major>(\d+)</major>\s*<minor>(\d+)</minor>\s*<build>(\d+)<', example: '<major>10</major><minor>1</minor><build>0</build>', source: nuclei/technologies/sitecore-version}
Sphinx:
  markers:
    - {in: meta:generator, match: '^Sphinx(?:[ -]{version})?', example: 'sphinx-«5.3.0», furo 2022.09.29', source: 'https://github.com/pradyunsg/furo/blob/074eee90cc77c14ca16b7fd8ed5e57ce1bc5abdc/src/furo/theme/furo/base.html'}
Supervisor:
  cpe: supervisord:supervisor
  markers:
    - {in: title, match: '^Supervisor Status$', source: recog/html_title}
Swagger UI:
  markers:
    - {in: title, match: 'Swagger UI$', source: recog/html_title}
SysAid:
  cpe: sysaid:sysaid sysaid:sysaid_on-premises sysaid:sysaid_on-prem sysaid:sysaid_server
  markers:
    - {in: title, match: '^SysAid Help Desk Software$', source: nuclei/exposed-panels/sysaid-panel}
  version: {match: '(?:ajaxTools\.js|master\.css)\?v(\d+\.\d+\.\d+)', example: '<link href="master.css?v«23.3.35»">', source: nuclei/exposed-panels/sysaid-panel}
TeamCity:
  cpe: jetbrains:teamcity
  markers:
    - {in: meta:application-name, match: '^TeamCity', source: wappalyzer/t}
    - {in: header:teamcity-node-id, match: '.', example: MAIN_SERVER, source: nerva/fingerprinters/teamcity}
  version: {match: '>Version</span> {version}', example: '<span class="vWord">Version</span> «2023.11.3» (build 1)', source: wappalyzer/t}
Trend Micro Apex One:
  cpe: trendmicro:apex_one trend_micro:apex_one trend_micro:officescan
  markers:
    - {in: redirect, match: '^/officescan/console/', source: nuclei/exposed-panels/trendmicro-apexone-panel}
TYPO3:
  aliases: [TYPO3 CMS]
  markers:
    - {in: meta:generator, match: '^TYPO3 CMS{/version}', example: TYPO3 CMS, source: wappalyzer/t}
vBulletin:
  cpe: vbulletin:vbulletin
  markers:
    - {in: meta:generator, match: '^vBulletin{/version}', example: vBulletin «5.5.4», source: wappalyzer/v}
Veeam Backup Enterprise Manager:
  cpe: veeam:veeam_backup_&_replication veeam:backup_&_replication
  markers:
    - {in: title, match: '^Veeam Backup Enterprise Manager : Login$', source: nuclei/exposed-panels/veeam-backup-manager-login}
  version: {match: 'login\.bundle\.js\?v={version}', example: '<script src="login.bundle.js?v=«12.1.0.2131»">', source: nuclei/exposed-panels/veeam-backup-manager-login}
WhatsUp Gold:
  cpe: progress:whatsup_gold
  markers:
    - {in: title, match: '^WhatsUp Gold$', source: nuclei/exposed-panels/whatsup-gold-panel}
    - {in: redirect, match: '^/NmConsole\b', source: nuclei/exposed-panels/whatsup-gold-panel}
WordPress:
  markers:
    - {in: meta:generator, match: '^WordPress{/version}', example: WordPress «6.5.2», source: wappalyzer/w}
    - {in: asset, match: '/wp-(?:content|includes)/', example: /wp-content/a.css, source: wappalyzer/w}
WS_FTP Server:
  aliases: [Progress WS_FTP]
  cpe: progress:ws_ftp_server ipswitch:ws_ftp
  markers:
    - {in: title, match: '^WS_FTP Server Web Transfer', source: nuclei/exposed-panels/ws_ftp-server-web-transfer}
Zabbix:
  cpe: zabbix:zabbix zabbix:frontend
  markers:
    - {in: meta:author, match: '^Zabbix SIA$', source: wappalyzer/z}
Zimbra:
  cpe: synacor:zimbra_collaboration_suite zimbra:collaboration
  comparable: false  # Patches do not change the version.
  markers:
    - {in: cookie, match: '^ZM_TEST$', source: wappalyzer/z}
    - {in: title, match: '^Zimbra (?:Web Client (?:Sign|Log) In|Administration)$', example: Zimbra Web Client Sign In, source: nuclei/exposed-panels/zimbra-web-login}
