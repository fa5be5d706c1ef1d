"""A payment server with its own ledger. It runs in the test's process, which no fault hits."""

from dataclasses import dataclass
from http import HTTPStatus
from urllib.parse import parse_qsl, urlsplit

from tests.support.scanner.probe_servers import Reply, Request


@dataclass(frozen=True, slots=True)
class Entry:
    """A charge or a refund."""

    key: str
    """The idempotency key of the charge."""
    order: str
    line: str
    run_id: str
    sender: str
    """The work item, which stays the same through its attempts."""


class PaymentServer:
    """Answers `/charge`, `/void`, `/refund` and, as the carrier, `/ship`, whose query is an `Entry`.

    It charges once per key, and never after that key was voided. It ignores a refund only if the same sender
    repeats it, so that the ledger shows a second refund, and one without a charge.
    """

    def __init__(self) -> None:
        self.charges: dict[str, Entry] = {}
        self.refunds: set[Entry] = set()
        self.shipments: dict[str, Entry] = {}
        self.released: set[str] = set()
        """The orders whose slow shipping may end."""
        self._voided: set[str] = set()

    def respond(self, request: Request) -> Reply:
        """Reply with the key if it has been charged, and otherwise with an empty body."""
        url = urlsplit(request.target)
        entry = Entry(**dict(parse_qsl(url.query)))
        match url.path:
            case "/charge" if entry.key in self._voided:
                return Reply(status=HTTPStatus.CONFLICT)
            case "/charge":
                self.charges.setdefault(entry.key, entry)
            case "/void":
                self._voided.add(entry.key)
            case "/refund":
                self.refunds.add(entry)
            case "/ship":
                self.shipments.setdefault(entry.key, entry)
            case "/is-released":
                return Reply(b"yes" if entry.order in self.released else b"")
            case _:
                return Reply(status=HTTPStatus.NOT_FOUND)
        return Reply(entry.key.encode() if entry.key in self.charges else b"")

    def list_shipments(self, order: str) -> list[Entry]:
        return [each for each in self.shipments.values() if each.order == order]

    def list_unrefunded(self, order: str) -> list[Entry]:
        refunded = {refund.key for refund in self.refunds}
        return [each for each in self.charges.values() if each.order == order and each.key not in refunded]
