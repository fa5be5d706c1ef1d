id: rtsp-no-auth
name: RTSP stream without authentication
severity: high
description: Anyone who reaches the service can watch the camera or stream.
remediation: >-
  Turn on `digest` authentication in the RTSP settings of the camera or server, and remove the port
  forwarding.
cwe: [CWE-306]
references: ['https://www.rfc-editor.org/rfc/rfc7826#section-19.1']
ports: [554, 8554]
services: [rtsp]
values: ['', live, stream, cam]
tested_with: GStreamer
tcp:
  - send: 'DESCRIBE rtsp://localhost/{{value}} RTSP/1.0\r\nCSeq: 1\r\n\r\n'
    expect: '^RTSP/1\.0 200.*\nm='
    denied: '^RTSP/1\.0 4(0[0-7]|5[14])'
