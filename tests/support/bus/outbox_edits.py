# ruff: noqa: S608  # The SQL comes from tests.
"""Changes to single events in the outbox, which stores them in batches."""

_COLUMNS = "created_at, occurred_at, workspace_id, event_id, type, subject, attributes, data, bus_seq"


def on_event_rows(sql: str) -> str:
    """Wrap statements so that they can update and delete rows of the `outbox` view.

    They run on a temporary table of the same name, whose rows then replace the outbox as batches of one.
    """
    return f"""
    CREATE TEMPORARY TABLE outbox AS SELECT * FROM public.outbox;
    ALTER TABLE outbox ALTER COLUMN id SET DEFAULT {2**62};
    {sql};
    DELETE FROM outbox_batches;
    INSERT INTO public.outbox ({_COLUMNS}) SELECT {_COLUMNS} FROM outbox ORDER BY id, ctid;
    DROP TABLE outbox;
    """
