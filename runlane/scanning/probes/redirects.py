"""The redirects that the web probes follow."""

import re
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from runlane.scanning.probes.job import EgressDenied
from runlane.scanning.probes.responses import Inconclusive, WebResponse
from runlane.scanning.probes.web import NoHttpResponse, WebClient
from runlane.scanning.tools.outcomes import JobReason
from runlane.scanning.tools.urls import Url

MAX_REDIRECTS: Final = 5
"""The most redirects to follow. The egress policy checks each of them."""


async def follow_redirects(
    client: WebClient,
    first: WebResponse,
    *,
    same_origin: bool = False,
    is_entry: bool = False,
    is_anonymous: bool = False,
) -> tuple[list[WebResponse], Inconclusive | None]:
    """Follow the redirects from the response `first` as long as they stay on hosts that may be scanned.

    The client must also be allowed to follow them, unless `is_entry` says that any visitor gets them.

    Returns `(responses, problem)`. `responses` starts with `first`. `problem` says what prevented reaching
    the real page, such as a firewall block or a server error, and is None if nothing did.
    """
    chain = [first]
    while (location := chain[-1].next_url) is not None:
        if same_origin and location.origin != first.url.origin:
            break
        if is_entry:
            client.robots.release(location)
        if is_entry or leads_inside(first.url, location):
            client.entry_redirects[location.path] = location
        elif not (client.may_follow(location) or _is_same_page(chain[-1].url, location)):
            if location.path not in client.entry_redirects:
                client.withheld.append(location.path)
                break
            location = client.entry_redirects[location.path]
        if len(chain) > MAX_REDIRECTS:
            if all(response.url != location for response in chain):  # A loop hides no page.
                note = f"Only {MAX_REDIRECTS} redirects were followed. Scan the final URL."
                client.omissions.add(note, first.url)
            break
        try:
            chain.append(await client.get(location, is_anonymous=is_anonymous))
        except EgressDenied:
            break
        except NoHttpResponse as error:
            return chain, replace(error.inconclusive, reason=JobReason.INCOMPLETE)
    return chain, first.inconclusive or chain[-1].inconclusive


def _is_same_page(url: Url, location: Url) -> bool:
    """Return whether a redirect only changes the origin, or adds a slash or a language."""
    prefix = location.path.rstrip("/").removesuffix(url.path.rstrip("/"))
    is_same = prefix != location.path.rstrip("/") and location.query in ("", url.query)
    return is_same and re.fullmatch(r"(/\w\w([-_]\w\w)?)?", prefix) is not None


def leads_inside(url: Url, location: Url) -> bool:
    """Return whether a top directory redirects into itself, as it does for each visitor of an application."""
    is_top = re.fullmatch("/[^/]+/", url.path) is not None and not url.query
    return is_top and location.origin == url.origin and location.path.startswith(url.path)


def skip_handshake(chain: Sequence[WebResponse]) -> WebResponse:
    """Return the last response for a chain's first URL. A site may redirect back to it with a cookie."""
    return next(each for each in reversed(chain) if each.url == chain[0].url)
