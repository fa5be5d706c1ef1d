"""SQLAlchemy Core statements on an asyncpg connection."""

from collections.abc import AsyncIterator
from dataclasses import asdict, dataclass
from datetime import timedelta
from ipaddress import IPv4Address, IPv4Network
from uuid import UUID, uuid4

import pytest
import pytest_asyncio
from sqlalchemy import (
    Column,
    Integer,
    Interval,
    LargeBinary,
    MetaData,
    Table,
    Text,
    Uuid,
    bindparam,
    delete,
    func,
    literal_column,
    select,
    tuple_,
    update,
)
from sqlalchemy.dialects.postgresql import ARRAY, CIDR, INET, JSONB, insert

from runlane.core.errors import Defect
from runlane.db import query
from runlane.db.connection import Connection, Pool
from runlane.db.status_guards import status_in
from runlane.registry.lifecycle.guards import status_allows
from runlane.registry.lifecycle.states import JOBS, JobStatus, JobVerb

pytestmark = pytest.mark.integration

samples = Table(
    "samples",
    MetaData(),
    Column("id", Integer, primary_key=True),
    Column("status", Text),
    Column("owner", Uuid),
    Column("data", JSONB),
    Column("history", ARRAY(Text)),
    Column("address", INET),
    Column("networks", ARRAY(CIDR)),
    Column("delay", Interval),
    Column("digest", LargeBinary),
)
IDS = select(samples.c.id).order_by(samples.c.id)


@dataclass(frozen=True, slots=True)
class Sample:
    id: int
    status: JobStatus | None
    owner: UUID
    data: object
    history: tuple[JobStatus, ...]
    address: IPv4Address
    networks: list[IPv4Network]
    delay: timedelta
    digest: bytes


FULL = Sample(
    9,
    JobStatus.FAILED,
    uuid4(),
    {"a": [1, None, "ä"]},
    (JobStatus.PENDING,),
    IPv4Address("10.0.0.1"),
    [IPv4Network("10.0.0.0/8")],
    timedelta(seconds=1.5),
    b"\0",
)


@pytest_asyncio.fixture
async def conn(pool: Pool) -> AsyncIterator[Connection]:
    async with pool.acquire() as conn, conn.transaction():
        await conn.execute(
            """CREATE TEMPORARY TABLE samples (id serial PRIMARY KEY, status text, owner uuid, data jsonb,
                 history text[], address inet, networks cidr[], delay interval, digest bytea) ON COMMIT DROP;
               INSERT INTO samples (status) VALUES ('pending'), ('failed'), (NULL)"""
        )
        yield conn


async def test_values_round_trip_into_typed_rows(conn: Connection) -> None:
    statement = insert(samples).values(asdict(FULL)).returning(*query.columns(samples, Sample))
    row = await query.fetch_one(conn, statement, Sample)
    assert row == FULL
    assert row.status is JobStatus.FAILED
    assert row.history[0] is JobStatus.PENDING
    assert await query.fetch_all(conn, "SELECT *, 1 AS extra FROM samples WHERE id = $1", Sample, 9) == [FULL]


async def test_values_work_in_conditions(conn: Connection) -> None:
    await query.execute(conn, insert(samples).values(asdict(FULL)))
    for condition in (
        *(samples.c[name] == value for name, value in asdict(FULL).items()),
        samples.c.data["a"][2].astext == "ä",
        samples.c.data[("a", 0)].astext == "1",
        samples.c.data.contains({"a": [1]}),
        samples.c.history.overlap(["pending"]),
        samples.c.address.bool_op("<<=")("10.0.0.0/8"),
        samples.c.status.contains("ail"),
        samples.c.id % 2 == 1,
        query.any_of(samples.c.owner, {FULL.owner}),
        query.clock_timestamp() + timedelta(days=1) > func.now() + samples.c.delay,
    ):
        assert await query.exists(conn, samples, samples.c.id == FULL.id, condition), condition


async def test_none_is_sql_null_in_jsonb(conn: Connection) -> None:
    for value, stored in ((None, None), (JSONB.NULL, "null"), ("null", "string"), ([], "array")):
        statement = insert(samples).values(data=value).returning(func.jsonb_typeof(samples.c.data))
        assert await query.fetch_value(conn, statement) == stored


async def test_lists_of_any_length_match(conn: Connection) -> None:
    for ids in ([1, 2], [], [3]):
        for condition in (
            samples.c.id.in_(ids),
            query.any_of(samples.c.id, ids),
            tuple_(samples.c.id, samples.c.id).in_([(entry, entry) for entry in ids]),
        ):
            assert await query.fetch_values(conn, IDS.where(condition).limit(5)) == ids
            assert await query.count(conn, samples, ~condition) == 3 - len(ids)
    assert await query.count(conn, samples, query.any_of(samples.c.id, range(40_000))) == 3


async def test_cached_upsert_uses_the_values_of_each_call(conn: Connection) -> None:
    for status, previous in (("a", None), ("b", "a"), ("c", "B"), ("d", "C")):
        statement = (
            insert(samples)
            .values(id=7, status=status)
            .on_conflict_do_update(index_elements=["id"], set_={"status": status.upper()})
            .returning(query.old(samples.c.status))
        )
        assert await query.fetch_value(conn, statement) == previous


async def test_execute_returns_the_row_count(conn: Connection) -> None:
    assert (
        await query.execute(conn, insert(samples).values([{"id": 1}, {"id": 8}]).on_conflict_do_nothing())
        == 1
    )
    locked = IDS.limit(2).with_for_update(skip_locked=True)
    assert await query.execute(conn, delete(samples).where(samples.c.id.in_(locked))) == 2


async def test_named_parameters_are_bound_per_call(conn: Connection) -> None:
    statement = (
        update(samples)
        .where(samples.c.id == bindparam("id"))
        .values(data=bindparam("data"))
        .returning(samples.c.id, samples.c.data)
    )
    for number in (1, 2):
        (record,) = await query.fetch_records(conn, statement, id=number, data=[number])
        assert tuple(record) == (number, [number])


def test_unused_arguments_are_rejected() -> None:
    for statement in (IDS, "SELECT 1"):
        with pytest.raises(Defect, match="workspace_id"):
            query.to_sql(statement, workspace_id=1)
    with pytest.raises(Defect, match="positional"):
        query.to_sql(IDS, 1)


async def test_raw_sql_takes_named_parameters(conn: Connection) -> None:
    sql = "SELECT $id::int - $id_2::int, $id, $name::text"

    (row,) = await query.fetch_records(conn, sql, name="$id", id_2=2, id=5, unused=0)

    assert tuple(row) == (3, 5, "$id")
    with pytest.raises(Defect, match="id_2"):
        query.to_sql(sql, id=1, name="")
    with pytest.raises(Defect, match="no other arguments"):
        query.to_sql(sql, 1, id=1, id_2=2, name="")


async def test_unexpected_row_count_is_a_defect(conn: Connection) -> None:
    assert await query.fetch_optional(conn, select(samples).limit(0), Sample) is None
    for limit in (0, 2):
        with pytest.raises(Defect, match="Expected one Sample"):
            await query.fetch_one(conn, select(samples).limit(limit), Sample)


def test_statements_that_differ_in_values_compile_once() -> None:
    first, second = (query.to_sql(IDS.where(samples.c.id == number)) for number in (1, 2))
    assert first[0] is second[0]
    assert (first[1], second[1]) == (1, 2)


def test_statement_cache_is_bounded() -> None:
    for number in range(2 * query.CACHE_SIZE):
        query.to_sql(literal_column(str(number)))
    assert len(query._CACHE) <= 1.5 * query.CACHE_SIZE


def test_status_guards_have_no_parameters() -> None:
    for verb in JobVerb:
        (sql,) = query.to_sql(status_allows(samples, verb))
        assert {status for status in JobStatus if f"'{status}'" in sql} == set(JOBS.source_statuses(verb))


async def test_status_guard_uses_a_partial_index(conn: Connection) -> None:
    await conn.execute("CREATE INDEX only_pending ON samples (id) WHERE status = 'pending'")
    await conn.execute("SET LOCAL enable_seqscan = off")
    assert "only_pending" in await query.explain(conn, IDS.where(status_in(samples, JobStatus.PENDING)))


def test_insert_has_no_implicit_returning_clause() -> None:
    assert "RETURNING" not in query.to_sql(insert(samples).values(status="a"))[0]


def test_numbered_and_named_parameters_cannot_be_mixed() -> None:
    with pytest.raises(Defect, match=r"\$1 would get"):
        query.to_sql("SELECT $1, $b", b=2)


async def test_unnest_takes_types_with_spaces_and_commas(conn: Connection) -> None:
    rows = query.unnest_sql("r", "score double precision, price numeric(3, 1)")

    assert await query.fetch_value(conn, f"SELECT score + price FROM {rows}", score=[1], price=[2]) == 3  # noqa: S608
