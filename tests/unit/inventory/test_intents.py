"""What declarations, a person's decision and the main site's login together demand of one port."""

from uuid import UUID

import pytest

from runlane.inventory.intents import Decision, HostRules, Rule
from runlane.registry.policies.declarations import OpenPort
from runlane.scanning.tools.intent import BYPASS_CHECK, INTENT_CHECKS, LOGIN_CHECK, PORT_CHECK

WEB = Rule("80,443", False, [])
RANGE = Rule("22,8000-8080", False, [])
LOGIN = Rule(None, True, [])
PUBLIC_DOCS = Rule(None, True, ["/docs"])


@pytest.mark.parametrize(
    ("rules", "decision", "port", "violated"),
    [
        ([], None, 8080, [BYPASS_CHECK]),
        ([], None, 443, []),
        ([RANGE], None, 8000, [BYPASS_CHECK]),
        ([RANGE], None, 8080, [BYPASS_CHECK]),
        ([RANGE], None, 7999, [PORT_CHECK]),
        ([RANGE], None, 8081, [PORT_CHECK]),
        ([Rule("none", False, [])], None, 443, [PORT_CHECK]),
        ([LOGIN], None, 8080, [LOGIN_CHECK]),
        ([PUBLIC_DOCS], None, 8080, []),
        ([PUBLIC_DOCS, LOGIN], None, 8080, [LOGIN_CHECK]),
        ([LOGIN, RANGE, WEB], None, 8080, [PORT_CHECK, LOGIN_CHECK]),
        ([LOGIN, WEB], Decision.PUBLIC, 8080, []),
        ([LOGIN, WEB], Decision.OPEN, 8080, [LOGIN_CHECK]),
        ([], Decision.OPEN, 8080, []),
        ([PUBLIC_DOCS], Decision.LOGIN, 8080, [LOGIN_CHECK]),
        ([WEB], Decision.LOGIN, 8080, [PORT_CHECK, LOGIN_CHECK]),
        ([RANGE], Decision.CLOSED, 8080, [PORT_CHECK]),
    ],
)
def test_open_page_on_a_host_whose_main_site_asks_for_a_login(rules, decision, port, violated):
    decisions = {9: Decision.PUBLIC} | ({port: decision} if decision else {})

    intent = HostRules(rules, decisions, login_port=443).get_intent(port)

    assert [each for each in INTENT_CHECKS if intent.is_violated(each, "http://a.test/docs?a=1")] == violated


@pytest.mark.parametrize(
    ("rules", "status", "access", "standing"),
    [
        ([PUBLIC_DOCS], 200, "open", "login_missing"),
        ([PUBLIC_DOCS], 302, "open", "cannot_tell"),
        ([PUBLIC_DOCS, LOGIN], 302, "open", "login_missing"),
        ([Rule(None, True, ["/"])], 200, "open", "intended"),
        ([LOGIN], 401, "login", "intended"),
        ([LOGIN], 404, "none", "intended"),
        ([LOGIN], None, None, "intended"),
    ],
)
def test_front_page_lacks_a_login_unless_it_may_lead_to_a_public_path(rules, status, access, standing):
    port = OpenPort(UUID(int=1), UUID(int=2), "a.test", 443, "http", None, status, access, "undeclared", None)

    assert port.compare(HostRules(rules)).standing == standing
