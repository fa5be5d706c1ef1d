"""Give a run one request to stop and one list of reasons why it is blocked."""

from migrations.sql import execute

revision = "stop_requests"
down_revision = "type_tags"

# The audit context of a timeout is a constant, so a chain's cancellation that came after it takes its place.
STOP_REQUESTS = """
UPDATE job_histories SET stop_request = jsonb_build_object(
  'request', CASE WHEN cancel_request -> 'is_timeout' = 'true' THEN 'timeout' ELSE 'cancel' END,
  'audit', coalesce(chain_cancel_request, cancel_request -> 'audit', '{}'),
  'outcome', cancellation,
  'stops_chain', chain_cancel_request IS NOT NULL)
WHERE num_nonnulls(cancellation, cancel_request, chain_cancel_request) > 0
"""

# 0.1.0 and 0.2.0 wrote only the sentence, even beside a list that 0.3.0 had written. The run's workflow
# replaces a reason that belongs to no running scan step when it next advances the run.
REASONS = r"""
UPDATE job_histories SET blocked_reasons = CASE WHEN blocked_reason IS NULL THEN '[]' ELSE jsonb_build_array(
  jsonb_build_object(
    'code', CASE WHEN blocked_reason = 'paused' THEN 'paused'
                 WHEN blocked_reason ~ '^step \S+ awaits approval$' THEN 'approval'
                 ELSE 'other' END,
    'step_id', coalesce(substring(blocked_reason FROM '^step (\S+) awaits approval$'), ''),
    'text', blocked_reason)) END
WHERE blocked_reason IS DISTINCT FROM (
  SELECT string_agg(DISTINCT text COLLATE "C", '; ' ORDER BY text COLLATE "C")
  FROM jsonb_to_recordset(blocked_reasons) AS reason (text text))
"""


def upgrade() -> None:
    execute("ALTER TABLE job_histories ADD COLUMN stop_request jsonb")
    execute(STOP_REQUESTS)
    execute(REASONS)
    execute("""
ALTER TABLE job_histories
  DROP COLUMN cancellation,
  DROP COLUMN cancel_request,
  DROP COLUMN chain_cancel_request,
  DROP COLUMN blocked_reason
""")
