"""PostgreSQL infrastructure: connections, tables, query execution, pagination and locks."""
