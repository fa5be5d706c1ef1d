id: sql-error
name: SQL syntax error caused by a parameter
severity: high
description: >-
  A quote in a parameter breaks a database query, so the value is part of the statement (SQL injection).
remediation: >-
  Pass the value as a bound parameter, such as with `PDO::prepare` or the `?` placeholders of the database
  driver.
cwe: [CWE-89]
references: ['https://cheatsheetseries.owasp.org/cheatsheets/SQL_Injection_Prevention_Cheat_Sheet.html']
tested_with: PHP
values: ['1''"']
intrusive: true
http:
  applies_to: pages
  detector: parameters
  status: [200, 400, 404, 500]
  # MySQL, PostgreSQL, SQLite, SQL Server and Oracle
  match:
    - "(?P<evidence>You have an error in your SQL syntax|unterminated quoted (string|identifier) at or near\
      |syntax error at or near|unrecognized token:|near \\S{1,60}: syntax error\
      |Unclosed quotation mark after|ORA-0(1756|1740|0933))"
