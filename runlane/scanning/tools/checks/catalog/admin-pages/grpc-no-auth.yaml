id: grpc-no-auth
name: gRPC server without authentication
severity: medium
description: >-
  A gRPC server lists its services for anyone. None of their methods was called, so the methods may still be
  protected.
remediation: >-
  Require a token or a client certificate for every call, including reflection, or bind the server to a private
  address. Turning off reflection alone protects nothing.
cwe: [CWE-306]
references: ['https://grpc.io/docs/guides/auth/', 'https://grpc.io/docs/guides/reflection/']
services: [grpc, http, http2]
tested_with: Temporal, grpcio
possible: true
detector: grpc
