id: grpc-no-auth
name: gRPC server without authentication
severity: medium
description: >-
  A gRPC server lists its services for anyone. None of their methods was called, so the methods may still be
  protected.
remediation: >-
  Answer `UNAUTHENTICATED` to every call without a token, including reflection, or require a client certificate.
  Turning off reflection alone protects nothing.
cwe: [CWE-306]
references: ['https://grpc.io/docs/guides/auth/', 'https://grpc.io/docs/guides/reflection/']
services: [grpc, http, http2]
tested_with: Temporal, grpcio
possible: true
detector: grpc
