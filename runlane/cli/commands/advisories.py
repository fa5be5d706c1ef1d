"""The `runlane advisory` commands."""

import asyncio
import os
import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import quote

import typer
from pydantic_core import to_jsonable_python

from runlane.cli.choices import choices
from runlane.cli.client import ApiClient, Json, get_field, open_client
from runlane.cli.errors import CommandError, ExitCode
from runlane.cli.interrupts import until_interrupted
from runlane.cli.options import JsonFlag, Limit, Reason, without_none
from runlane.cli.output import (
    Column,
    Listing,
    escape_controls,
    note,
    print_items,
    print_json,
    print_list,
    print_result,
    print_rows,
)

app = typer.Typer(no_args_is_help=True, help="Load CVE feeds and advisories, and search them.")

PATH: Final = "/v1/advisories"
PUBLICATIONS: Final = f"{PATH}/publications"
POLL_S: Final = 0.5
PROGRESS_EVERY_S: Final = 10.0
DEFAULT_TIMEOUT_S: Final = 1_800.0

PUBLICATION_COLUMNS: Final = (
    Column("ID", "id"), Column("STATUS", "status"), Column("FORMAT", "format"), Column("MODE", "mode"),
    Column("CLAIMS", "claims"), Column("PUBLICATION", "uri"), Column("REASON", "reason"),
)  # fmt: skip
SUBJECT_COLUMNS: Final = (
    Column("ID", "subject"), Column("SEVERITY", "severity"), Column("EXPLOITED", "exploitation"),
    Column("TITLE", "title"),
)  # fmt: skip
FACT_COLUMNS: Final = (
    Column("PREDICATE", "predicate"), Column("PRODUCT", "product"), Column("VALUE", "accepted"),
    Column("DISSENT", "dissent"), Column("STATE", "state"),
)  # fmt: skip
FEED_COLUMNS: Final = (
    Column("FEED", "name"), Column("STATUS", "status"), Column("RECORDS", "records"),
    Column("NEWEST", "published_at"), Column("SYNCED", "synced_at"), Column("SCHEDULED", "is_scheduled"),
)  # fmt: skip

Subject = Annotated[str, typer.Argument(help="A CVE, GHSA or other ID.")]
PublicationName = Annotated[str, typer.Argument(help="The advisory document's path, URL, ID or ID suffix.")]
Wait = Annotated[bool, typer.Option("--wait/--no-wait", help="Wait until the work has finished.")]


@app.command("sync")
def sync(
    folder: Annotated[
        Path | None,
        typer.Option(
            "--from",
            metavar="DIR",
            help="Read the feeds from this folder instead of downloading them. The queue worker must be "
            "able to read the folder.",
        ),
    ] = None,
    feed: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME[=URL]",
            help=f"Only this feed: {choices('runlane.knowledge.feeds.model:FEEDS')}.",
        ),
    ] = None,
    replace: Annotated[bool, typer.Option("--replace", help="Discard the feeds' earlier records.")] = False,
    stop: Annotated[
        bool, typer.Option("--stop", help="Stop updating the feeds, and keep their data.")
    ] = False,
    wait: Wait = True,
    as_json: JsonFlag = False,
) -> None:
    """Load the public vulnerability feeds for all workspaces, and keep them current.

    Run it on the server. Exits with code 10 if a feed fails; that feed keeps its previous data.
    """
    from runlane.cli.feed_sync import choose_uris, run_sync
    from runlane.knowledge.feeds.model import FEEDS

    uris = dict.fromkeys(FEEDS, "") if stop and not feed else choose_uris(feed or (), folder)
    feeds = asyncio.run(until_interrupted(run_sync(uris, replace=replace, stop=stop, wait=wait)))
    if feeds is None:
        raise CommandError("Stopped waiting. The load continues whenever Runlane runs.", ExitCode.INTERRUPTED)
    print_items(to_jsonable_python(feeds), FEED_COLUMNS, as_json=as_json)
    for each in feeds:
        if each.skipped and each.status == "loaded":
            note(f"warning: Malformed entries of {each.name} were skipped: {each.skipped}. {each.warning}")
    if not stop and (failed := [f"{each.name}: {each.error}" for each in feeds if each.status == "failed"]):
        raise CommandError("\n".join([*failed, "Any previous data stays in use."]), ExitCode.CHECK_FAILED)


@app.command("feeds")
def list_feeds(as_json: JsonFlag = False) -> None:
    """List the public feeds with their size and age."""
    with open_client() as client:
        feeds = get_field(client.get(PATH), "feeds", list[Json])
    print_items(feeds, FEED_COLUMNS, as_json=as_json)
    if not feeds:
        note("No public feeds are loaded. Run `runlane advisory sync`.")


@app.command("add")
def add(
    locations: Annotated[list[str], typer.Argument(metavar="PATH|URL...", help="Files, folders or URLs.")],
    publisher: Annotated[
        str | None, typer.Option(help="Publisher to cite if a document does not name one.")
    ] = None,
    rank: Annotated[
        str | None,
        typer.Option(
            help="The highest level of trust to give to statements in these documents: "
            f"{choices('runlane.knowledge.model:PublisherRank')}."
        ),
    ] = None,
    mode: Annotated[
        str | None,
        typer.Option(
            help=f"How much to process: {choices('runlane.knowledge.model:RequestedMode')}. These store "
            "only the title, also index the text, or also extract facts (the default)."
        ),
    ] = None,
    wait: Wait = True,
    timeout: Annotated[float, typer.Option(min=0, help="Seconds to wait.")] = DEFAULT_TIMEOUT_S,
    as_json: JsonFlag = False,
) -> None:
    """Add security advisories to the advisory store.

    Accepts JSON (CVE, OSV or KEV), Markdown, HTML, PDF and text. Exits with code 10 if a document fails.
    """
    options = without_none(publisher=publisher, rank=rank, mode=mode)
    with open_client() as client:
        results = add_publications(client, locations, options, timeout if wait else None)
        exposures = client.get(PATH)["exposures"] if wait else None
    if as_json:
        print_json({"items": list(results.values())})
    else:
        for name, publication in results.items():
            _print_publication(name, publication)
    counts = Counter(str(publication["status"]) for publication in results.values())
    note(f"Documents: {', '.join((f'{count} {status}' for status, count in counts.most_common()))}.")
    if exposures:
        note(
            f"Open exposures (services that run a vulnerable version): {exposures}. "
            "See `runlane finding list --kind exposure`."
        )
    if counts["failed"]:
        raise typer.Exit(ExitCode.CHECK_FAILED)


def add_publications(
    client: ApiClient, locations: Sequence[str], options: Mapping[str, str], timeout_s: float | None
) -> dict[str, Json]:
    """Submit files, folders or URLs to the advisory store.

    Returns the API's results, keyed by file name or URL. If `timeout_s` is not None, this waits for
    processing to finish and returns the final results.
    """
    names = dict.fromkeys(name for location in locations for name in _expand(location))
    results = {name: _submit(client, name, options) for name in names}
    if timeout_s is None:
        return results
    _wait_until_idle(client, timeout_s)
    return {
        name: client.get(f"{PUBLICATIONS}/{each['id']}") if "id" in each else each
        for name, each in results.items()
    }


def _expand(location: str) -> list[str]:
    """Return the non-hidden files below `location` if it is a folder, and otherwise just `location`."""

    def walk() -> Iterator[str]:
        unreadable: list[OSError] = []
        for folder, folders, files in os.walk(location, onerror=unreadable.append):
            folders[:] = sorted(name for name in folders if not name.startswith("."))
            yield from (str(Path(folder, name)) for name in sorted(files) if not name.startswith("."))
        yield from (error.filename for error in unreadable)  # Reported as failures.

    names = [location] if "://" in location or os.path.isfile(location) else []
    if not (names := names or (list(walk()) if os.path.isdir(location) else [])):
        raise CommandError(
            f"Found no document at {location!r}. Specify a file, a folder that contains files, or a URL.",
            ExitCode.USAGE,
        )
    return names


def _uri(name: str) -> str:
    return name.partition("#")[0] if "://" in name else escape_controls(os.path.abspath(name))


def _submit(client: ApiClient, name: str, options: Mapping[str, str]) -> Json:
    """Submit one file or URL to the advisory store and return the API's result.

    If the file is unreadable or the URL is rejected, this returns a result with the status `failed` instead
    of raising, so that the caller can go on to the next document.
    """
    from runlane.knowledge.model import MAX_DOCUMENT_BYTES

    request = {"uri": _uri(name), **options}
    try:
        if "://" in name:
            return client.post(PUBLICATIONS, {**request})
        if not Path(name).is_file():
            reason = "It is not a readable, regular file."
        elif (size := Path(name).stat().st_size) > MAX_DOCUMENT_BYTES:
            reason = f"It has {size} bytes, but the limit is {MAX_DOCUMENT_BYTES}. Split it."
        else:
            return client.request("POST", f"{PATH}/uploads", content=Path(name).read_bytes(), params=request)
    except OSError as error:
        reason = f"It cannot be read: {error.strerror}."
    except CommandError as error:
        if error.cause.code != "advisory.uri" and "uri" not in error.cause.fields:
            raise
        reason = error.cause.fields.get("uri", error.message)
    return {"uri": request["uri"], "status": "failed", "reason": reason, "warnings": [], "claims": 0}


def _print_publication(name: str, publication: Json) -> None:
    status, details = str(publication["status"]), [publication["reason"]]
    claims = "1 claim" if publication["claims"] == 1 else f"{publication['claims']} claims"
    if status == "ingested":
        details.insert(
            0,
            f"{publication['format']}, {claims if publication['mode'] == 'graph' else publication['mode']}.",
        )
    elif status == "withdrawn":
        details.append("The publisher has withdrawn it, so it makes no claims.")
    elif status in ("failed", "skipped") and publication["claims"]:
        details.append(f"Kept {claims} from the previous version of the document.")
    text = " ".join(str(detail) for detail in details if detail)
    print(escape_controls(f"{status:<10} {name}{': ' if text else ''}{text}"), flush=True)
    for warning in get_field(publication, "warnings", list[str]) if status == "ingested" else ():
        print(escape_controls(f"{'':<12} warning: {warning}"), flush=True)


def _wait_until_idle(client: ApiClient, timeout_s: float) -> None:
    """Wait until the advisory store has no unfinished work items."""
    started_at = reported_at = time.monotonic()
    while queued := client.get(PATH)["queued_items"]:
        if time.monotonic() - started_at > timeout_s:
            message = (
                f"{queued} work items are still queued after {timeout_s:g} s. Is a queue worker running?"
            )
            raise CommandError(message, ExitCode.TIMED_OUT, hint="runlane advisory list")
        if time.monotonic() - reported_at > PROGRESS_EVERY_S:
            note(
                "Waiting for the queue worker to process the documents. "
                f"Work items not yet finished: {queued}."
            )
            reported_at = time.monotonic()
        time.sleep(POLL_S)


def _publication_path(name: str) -> str:
    with open_client() as client:
        found = next(client.items(PUBLICATIONS, {"uri": _uri(name)}), None)
        return f"{PUBLICATIONS}/{found['id'] if found else client.resolve(PUBLICATIONS, name)}"


@app.command("search")
def search(
    words: Annotated[list[str], typer.Argument(help="Words to search for, or an ID such as a CVE.")],
    limit: Annotated[int, typer.Option(min=1, max=50, help="Maximum number of subjects and passages.")] = 10,
    as_json: JsonFlag = False,
) -> None:
    """Search the advisory store for CVEs and other subjects, and for text in its documents."""
    with open_client() as client:
        found = client.get(f"{PATH}/search", {"q": " ".join(words), "limit": limit})
    if as_json:
        print_json(found)
        return
    subjects, passages = (get_field(found, key, list[Json]) for key in ("subjects", "passages"))
    if subjects:
        print_rows(subjects, SUBJECT_COLUMNS)
    for each in passages:
        place = f"{each['uri']}, page {each['page']}" if each["page"] else each["uri"]
        heading, excerpt = escape_controls(f"{each['heading']} ({place})"), escape_controls(each["excerpt"])
        print(f"\n{heading}\n  {excerpt}")
    if not subjects and not passages:
        note("No matches.")
    elif limit in (len(subjects), len(passages)):
        note(
            f"Showing the first {limit} matches. Increase --limit, or add search words to narrow the search."
        )


@app.command("show")
def show(
    subject: Subject,
    revision: Annotated[
        int | None, typer.Option(min=1, help="Show this earlier revision of the wiki article.")
    ] = None,
    as_json: JsonFlag = False,
) -> None:
    """Show what the advisories say about a CVE or another subject, including where they disagree."""
    path = f"{PATH}/subjects/{quote(subject, safe='')}"
    with open_client() as client:
        found = client.get(f"{path}/articles/{revision}" if revision else path)
        has_article = revision or (found["article"] and client.get(PATH)["wiki"])
    if as_json:
        print_json(found)
    elif has_article:
        article = found if revision else get_field(found, "article", Json)
        print("\n".join(map(escape_controls, str(article["markdown"]).splitlines())))
    else:
        print_rows(get_field(found, "facts", list[Json]), FACT_COLUMNS)


@app.command("list")
def list_publications(
    status: Annotated[
        str | None, typer.Option(help="Filter by status, such as failed, skipped or processing.")
    ] = None,
    limit: Limit = 50,
    as_json: JsonFlag = False,
) -> None:
    """List the files and URLs in the advisory store, and whether each was processed successfully."""
    print_list(Listing(PUBLICATIONS, PUBLICATION_COLUMNS, limit, None, as_json), without_none(status=status))


@app.command("delete")
def delete(
    publication: PublicationName, reason: Reason = None, wait: Wait = True, as_json: JsonFlag = False
) -> None:
    """Delete a file or URL from the advisory store, along with everything that was extracted from it."""
    with open_client() as client:
        deleted = client.delete(_publication_path(publication), reason)
        if wait:
            _wait_until_idle(client, DEFAULT_TIMEOUT_S)
    print_result(deleted, f"Deleted {deleted['uri']}.", as_json=as_json)


@app.command("configure")
def configure(
    daily_tokens: Annotated[int, typer.Option(min=0, help="Token budget per UTC day.")],
    reason: Reason = None,
    as_json: JsonFlag = False,
) -> None:
    """Set the daily token budget of the language model that reads advisories."""
    with open_client() as client:
        result = client.post(f"{PATH}/settings", {"daily_tokens": daily_tokens, "reason": reason})
    print_result(result, f"Set the budget to {daily_tokens} tokens per day.", as_json=as_json)
