id: zabbix-agent-no-auth
name: Zabbix agent without authentication
severity: high
description: Anyone who reaches the service can read the host's metrics and files.
remediation: Limit `Server` to the Zabbix server, and set `TLSAccept`.
cwe: [CWE-306]
references: ['https://www.zabbix.com/documentation/current/en/manual/appendix/config/zabbix_agentd']
client: zabbix_get -s {{address}} -p {{port}} -k agent.version
ports: [10050]
services: [zabbix]
tested_with: Zabbix agent
tcp:
  - send: 'ZBXD\x01\x0d\0\0\0\0\0\0\0agent.version'
    expect: '^ZBXD\x01.{8}(?P<evidence>\d[\d.]+)'
    denied: '^$'
