"""The console routes that are open to a member who is limited to projects. All others refuse them.

To open a page, add its path to `PROJECT_ROUTES`. If it reads a new table, give that table a policy in
`migrations/baseline/19_project_access.sql`. An action finds its subjects first, and then changes them within
`whole_workspace`.
"""

from typing import Final

PROJECT_ROUTES: Final = frozenset(
    {
        "/",
        "/findings",
        "/findings/assign",
        "/findings/comment",
        "/findings/triage",
        "/findings/triage-all",
        "/findings/{finding_id:uuid}",
        "/findings/{finding_id:uuid}/retest",
        "/findings/{finding_id:uuid}/ticket",
        "/inventory",
        "/inventory/addresses/{address:str}",
        "/inventory/certificates",
        "/inventory/hosts/{host_id:uuid}",
        "/inventory/services",
        "/inventory/services/{service_id:uuid}",
        "/inventory/urls",
        "/notifications",
        "/overview/scans",
        "/progress",
        "/report",
        "/screenshots",
        "/screenshots/{screenshot_id:uuid}",
        "/search",
    }
)
"""Their transaction sees only the member's projects."""

PERSONAL_ROUTES: Final = frozenset(
    {
        "/account",
        "/account/password",
        "/account/recovery-codes",
        "/account/sessions/{own_session_id:uuid}/end",
        "/account/sign-out",
        "/account/theme",
        "/account/totp/add",
        "/account/totp/remove",
        "/live",
        "/notifications/preferences",
        "/notifications/read",
        "/notifications/read-all",
    }
)
"""They read and change only the member's own account and inbox, so their transaction is not limited."""
