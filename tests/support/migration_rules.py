"""The rule that keeps a migration compatible with the previous version and free of long locks: it only adds.

Any other statement needs the comment `-- expand-only: <reason>`. That includes a new constraint on an
existing table, because even one that is `NOT VALID` can reject the previous version's writes.
"""

import re
from collections.abc import Iterator
from typing import Final

REMEDY: Final = (
    "These statements may break the previous version or hold a long lock. If one does neither, end it with "
    "`-- expand-only: <reason>`. See docs/guides/extending/schema.md."
)

# Alembic appends the semicolon even to a comment.
_TOKEN: Final = re.compile(r"--.*?(?=;?\n)|/\*.*?\*/|'[^']*'|\$(\w*)\$.*?\$\1\$|.", re.DOTALL)
_CREATED: Final = re.compile(r"create (?:table|view|function|procedure) (?:if not exists )?(\w+)")
_CHANGED: Final = re.compile(
    r"(?:alter table |update |delete from |call runlane_enable_row_security ?\( ?'"
    r"|(?:revoke|create (?:unique index|index|policy|trigger)).*? on (?:table |function |procedure )?)"
    r"(\w+)\b(?! ?,)"
)
_ADDITION: Final = re.compile(
    r"(?:begin|commit|comment on|grant|analyze|insert(?!.* do update)"
    r"|create (?:table|view|function|procedure|sequence|type|statistics|index concurrently))\b"
)
# PostgreSQL rewrites or indexes the whole table for such a column. Most functions are volatile.
_COSTLY_COLUMN: Final = re.compile(r" (?:unique|primary|stored|identity|\w*serial)\b| default (?!now\()\w+\(")


def find_violations(sql: str) -> list[str]:
    """Return the statements of a migration that do more than add, in lower case."""
    statements = list(_split(sql))
    created = {match[1] for each in statements if (match := _CREATED.match(each))}
    return [each for each in statements if not _only_adds(each, created)]


def _only_adds(statement: str, created: set[str]) -> bool:
    if (changed := _CHANGED.match(statement)) and changed[1] in created:
        return True  # No running process uses it yet.
    if altered := re.match(r"alter table (?:if exists )?(?:only )?\w+ (.*)", statement):
        actions = map(str.strip, altered[1].split(","))
        return all(each.startswith("validate constraint ") or _adds_optional_column(each) for each in actions)
    return bool(_ADDITION.match(statement))


def _adds_optional_column(action: str) -> bool:
    is_column = re.match(r"add (?!(?:constraint|check|foreign|exclude)\b)", action) is not None
    is_optional = " default " in action or " not null" not in action
    return is_column and is_optional and not _COSTLY_COLUMN.search(action)


def _split(sql: str) -> Iterator[str]:
    """Yield the statements that are not exempt, without comments, bodies, sentences and nested commas."""
    text, depth, is_exempt = "", 0, False
    for token in (match[0] for match in _TOKEN.finditer(f"{sql}\n;")):
        depth += (token in ("(", "[")) - (token in (")", "]"))
        is_exempt |= bool(text.strip() and re.match(r"--\s*expand-only:\s*\w", token))
        if token == ";":
            if text.strip() and not is_exempt:
                yield " ".join(text.lower().replace('"', "").replace("public.", "").split())
            text, is_exempt = "", False
        elif token.startswith("'"):
            text += token if re.fullmatch(r"'\w*'", token) else "''"
        else:
            text += " " if len(token) > 1 or (depth and token == ",") else token
