"""Percentiles, bounds and the TCP relay used by the timing measurements."""

import asyncio
from contextlib import suppress
from math import inf

import pytest

from tests.chaos.bounds import Timings, percentile
from tests.support.link import Link
from tests.support.tcp import serve_tcp


@pytest.mark.parametrize(
    ("share", "expected"), [(0.0, 1.0), (0.5, 10.0), (0.95, 19.0), (0.99, 20.0), (1.0, 20.0)]
)
def test_percentile_uses_nearest_rank(share: float, expected: float) -> None:
    assert percentile([float(number) for number in range(20, 0, -1)], share) == expected


def test_percentile_of_no_samples_is_infinite() -> None:
    assert percentile([], 0.5) == inf


@pytest.mark.parametrize(
    ("values", "problems", "holds"),
    [
        ([0.5, 1.0], [], True),
        ([0.5, 1.1], [], False),
        ([0.5], [], False),
        ([0.5, inf], [], False),
        ([0.5, 0.5], ["charged"], False),
    ],
    ids=["within", "beyond", "too few", "never", "problem"],
)
def test_late_missing_or_faulty_sample_misses_the_bound(
    values: list[float], problems: list[str], *, holds: bool
) -> None:
    times = Timings("release", bound_s=1.0, share=1.0, min_samples=2, values=values, problems=problems)

    assert times.holds is holds
    assert times.line().startswith("ok" if holds else "MISS")


async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(100):
        writer.write(data)


async def is_ended(reading: asyncio.Task[bytes]) -> bool:
    try:
        return await reading == b""
    except ConnectionError:
        return True


async def closed(writer: asyncio.StreamWriter) -> None:
    writer.close()
    with suppress(OSError):
        await writer.wait_closed()


async def test_cut_link_drops_data_silently_until_restored() -> None:
    async with serve_tcp(echo) as port, Link.to("127.0.0.1", port) as link:
        reader, writer = await asyncio.open_connection("127.0.0.1", link.port)
        writer.write(b"before")
        assert await reader.read(100) == b"before"

        link.cut()
        writer.write(b"lost")
        reading = asyncio.create_task(reader.read(100))
        done, _ = await asyncio.wait([reading], timeout=0.2)
        assert not done

        link.restore()
        assert await is_ended(reading)
        await closed(writer)

        again, writer = await asyncio.open_connection("127.0.0.1", link.port)
        writer.write(b"after")
        assert await again.read(100) == b"after"
        await closed(writer)
