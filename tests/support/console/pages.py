"""An example of every console page."""

from typing import Final

from tests.support.console.client import MEMBER
from tests.support.console.seed import HOSTILE

CONTENT: Final = {
    "/": "2 work items failed",
    "/progress": "By severity",
    "/account": "Permission group operators",
    "/notifications": "Critical Environment file exposed",
    "/findings": "Age Critical Environment file exposed",
    "/findings?view=groups": "Findings Critical Environment file exposed",
    "/findings/{finding_id}": f"Server: nginx/1.18.0{HOSTILE}",
    "/inventory": "shop.acme.test 127.9.0.2",
    "/inventory/services": "127.9.0.2 nginx 1.18.0 Until 2031-03-01 Acme CA",
    "/inventory/urls": "https://shop.acme.test/login 200",
    "/inventory/hosts/{host_id}": "shop.acme.test:22",
    "/inventory/addresses/{address}": "shop.acme.test:22",
    "/inventory/services/{service_id}": "Expires 2031-03-01 00:00:00 UTC",
    "/screenshots": "https://files.acme.test/",
    "/runs/{run_id}/changes?kind=finding": "New 8",
    "/advisories?q=smuggling": f"Request smuggling{HOSTILE}",
    "/advisories/article?subject=DB-1": "Fixed in (nginx) 1.17.0",
    "/advisories": "Ingested nginx.json",
    "/inventory/certificates": "Current shop.acme.test:443",
    "/search?q=jetty": "ci.acme.test:443",
    "/related-domains": "The certificate of shop.acme.test names www.acme-brand.test.",
    "/sources": "registrar List of hosts",
    "/sources/{source_id}": "https://example.com/hosts.txt",
    "/projects": "Shop",
    "/projects/{project_id}": "Domains shop.acme.test",
    "/definitions": "lack httpx, nmap, nuclei, subfinder.",
    "/definitions/{definition_id}": "name: weekly jobs: subdomains:",
    "/targets": "127.8.0.0/28",
    "/targets/{target_id}": "Critical 1 High 1 Medium 1 Low 4 Hosts 4 Services 8",
    "/targets/{target_id}/records": "shop.acme.test A 127.9.0.2",
    "/policies": "All ports host old.acme.test Fragile",
    "/runs": "Running Release check",
    "/runs/{run_id}": "urls (webcrawl): completed, 4 of 4 jobs finished, 1 failed",
    "/runs/{run_id}/steps/{step_id}": "Failed ci.acme.test:443 The server reset the connection.",
    "/runs/{open_run_id}": "Why jobs are waiting",
    "/jobs?status=failed": "Failed ci.acme.test:443",
    "/jobs/{job_id}": f"The server reset the connection.{HOSTILE}",
    "/jobs/{completed_job_id}": "merged: 2",
    "/jobs/{pending_job_id}": "Why this job is waiting",
    "/schedules": "Every day at 02:00 (UTC)",
    "/schedules/{schedule_id}": f"02:00:00 UTC Definition perimeter{HOSTILE}",
    "/workers": f"Online edge-01{HOSTILE}",
    "/workers/{worker_id}": "probe × 8",
    "/workers?limit=1": "nmap Firewall maintenance",
    "/work-items": "The PDF is encrypted.",
    "/work-items/{pending_item_id}": "Blocked by",
    "/health": "projection",
    "/dead-letters": "job.failed integrations ValueError: no",
    "/dead-letters/{letter_id}": "Attempts 5",
    "/integrations": "Active SIEM",
    "/integrations/{integration_id}": "https://siem.example.com/hook",
    "/integrations/deliveries/{delivery_id}": "Next attempt",
    "/members": "bo@acme.test Invited by test (key) analysts All ○ Invited",
    "/members?limit=50": "Sessions Member Link issued by",
    "/keys": "CI pipeline",
    "/audit": f"member.sign_in {MEMBER}",
    "/audit/{sequence}": "All events of this subject",
}
"""Text that each page shows in a workspace seeded with `HOSTILE`."""
SELECTIONS: Final = {
    "/work-items/retry": "item_id",
    "/dead-letters/redrive": "letter_id",
    "/dead-letters/purge": "letter_id",
    "/notifications/read": "notification_id",
    "/findings/triage": "finding_id",
    "/findings/assign": "finding_id",
    "/findings/comment": "finding_id",
    "/related-domains/accept": "related_id",
    "/related-domains/reject": "related_id",
}
"""The row to select for each bulk action."""


def selection(path: str, ids: dict[str, str]) -> dict[str, str]:
    return {"ids": ids[SELECTIONS[path]]} if path in SELECTIONS else {}
