id: ssdp-exposed
name: UPnP discovery (SSDP)
severity: low
description: The device describes its UPnP services. It can amplify denial-of-service attacks.
remediation: Disable the service, or block the port at the edge of the network.
cwe: [CWE-406]
ports: [1900]
tested_with: GMediaRender
udp:
  send: 'M-SEARCH * HTTP/1.1\r\nHOST: 239.255.255.250:1900\r\nMAN: "ssdp:discover"\r\nMX: 1\r\nST: upnp:rootdevice\r\n\r\n'
  expect: '(?i)^HTTP/1\.1 200.*\nusn:'
