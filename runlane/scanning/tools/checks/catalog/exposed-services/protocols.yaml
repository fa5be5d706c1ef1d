# The protocols that should not face the internet, by the names that port scans give them.
# Each entry is a check that fails if one of its `services` answers on a public address.
# One with CWE-319 (clear text) fails on every network.

id: cleartext-shell-exposed
name: Telnet or rsh login without encryption
severity: high
services: [telnet, login, shell, exec]
ports: [23, 2323]
description: Anyone can try passwords for a shell, and logins and sessions cross the network without encryption.
remediation: >-
  Use SSH instead. Remove `telnetd`, or set `transport input ssh` on Cisco devices, and change the passwords
  that were used.
cwe: [CWE-668, CWE-319]
references: ['https://www.rfc-editor.org/rfc/rfc4248#section-3']
tested_with: BusyBox telnetd, GNU telnetd
detector: exposure
---
id: remote-desktop-exposed
name: Remote desktop reachable from the internet
severity: medium
services: [ms-wbt-server, vnc, x11]
ports: [3389, 5900]
description: One guessed or stolen password gives a desktop inside the network, which is how much ransomware gets in.
remediation: >-
  Block the port in a firewall, as with `ufw deny 3389/tcp`, and let users connect through a VPN or a gateway
  with a second factor.
cwe: [CWE-668]
references: ['https://www.cisa.gov/stopransomware/ransomware-guide']
tested_with: TigerVNC
detector: exposure
---
id: management-protocol-exposed
name: AJP, RMI or RPC reachable from the internet
severity: medium
services: [ajp13, java-rmi, msrpc]
ports: [135, 1099, 8009, 9010]
description: >-
  These protocols trust their network. AJP lets its client state who the user is, RMI deserializes what it
  receives, and Windows RPC manages the host.
remediation: >-
  Block the port in a firewall. For AJP, remove the connector from `server.xml`, or set its `address` to loopback
  and give it a `secret`.
cwe: [CWE-668]
references: ['https://cwe.mitre.org/data/definitions/668.html']
tested_with: Java, Tomcat
detector: exposure
---
id: database-exposed
name: Database reachable from the internet
severity: low
services: [mysql, mysqlx, postgresql, ms-sql-s, oracle-tns, ibm-db2, drda, firebird, mongodb, cassandra, bolt,
  clickhouse, rethinkdb, tarantool, redis, memcached, ldap]
description: Only its login protects the data. Anyone can try passwords, and attack flaws that need none.
remediation: >-
  Listen on a private address (`bind-address` in MySQL, `listen_addresses` in PostgreSQL, `bind` in Redis), or let
  a firewall admit only the applications that use the database.
cwe: [CWE-668]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/Database_Security_Cheat_Sheet.html']
tested_with: Redis
detector: exposure
---
id: file-sharing-exposed
name: File sharing reachable from the internet
severity: low
services: [microsoft-ds, nfs, afp, iscsi, nbd]
description: The protocol is made for local networks. Anyone can try passwords, and attack flaws that need none.
remediation: Block the port in a firewall, as with `ufw deny 445/tcp`, and share files through a VPN, SFTP or HTTPS.
cwe: [CWE-668]
references: ['https://www.cisa.gov/stopransomware/ransomware-guide']
tested_with: NFS-Ganesha
detector: exposure
---
id: broker-exposed
name: Message broker or cluster service reachable from the internet
severity: low
services: [amqp, activemq, stomp, kafka, nats, zookeeper, beanstalkd, gearman]
description: Only its login protects the messages. Anyone can try passwords, and attack flaws that need none.
remediation: >-
  Listen on a private address (`listeners` in Kafka, `listeners.tcp` in RabbitMQ), or let a firewall admit only
  the applications that use the broker.
cwe: [CWE-668]
references: ['https://cwe.mitre.org/data/definitions/668.html']
tested_with: NATS
detector: exposure
