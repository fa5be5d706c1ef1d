"""A client for OpenAI-compatible chat completions, and the daily token budget of each workspace."""

import json
from contextlib import suppress
from typing import Final
from uuid import UUID

import httpx2
import orjson
from jsonschema import Draft202012Validator
from sqlalchemy import func, update

from runlane.clients.downloads import network_deadline, read_body
from runlane.core.config import ModelConfig
from runlane.core.proxies import find_proxy
from runlane.db import query
from runlane.db.connection import Pool
from runlane.db.tables import knowledge_settings as settings
from runlane.knowledge.model import Question
from runlane.knowledge.operations import BUDGET_EXCEEDED, Answer
from runlane.knowledge.session import TODAY, TOKENS_USED_TODAY
from runlane_sdk._transport.tls import ssl_context
from runlane_sdk.errors import PermanentError, TransientError

MAX_RESPONSE_BYTES: Final = 1024 * 1024
_MAX_REPORTED_TOKENS: Final = 10_000_000


def _build_request(model: ModelConfig, question: Question) -> dict[str, object]:
    turns = [("system", f"{question.instruction} Answer in JSON.")]
    for prompt, answer in question.examples:
        turns += [("user", prompt), ("assistant", json.dumps({"answer": answer}, ensure_ascii=False))]
    schema = {
        "type": "object",
        "properties": {"answer": question.schema},
        "required": ["answer"],
        "additionalProperties": False,
    }
    return {
        "model": model.name,
        "messages": [{"role": role, "content": text} for role, text in (*turns, ("user", question.prompt))],
        "temperature": 0,
        "max_tokens": question.max_answer_tokens,
        "response_format": {
            "type": "json_schema",
            "json_schema": {"name": "answer", "strict": True, "schema": schema},
        },
    }


async def complete(model: ModelConfig, question: Question) -> Answer:
    """Ask the language model one question. If the server reports no token usage, an estimate is used.

    Raises:
        TransientError: The server is unreachable, too slow, overloaded or failing.
        PermanentError: It rejected the request.
    """
    peer, url = "The model server", f"{model.url.rstrip('/')}/chat/completions"
    headers = {"Accept-Encoding": "identity"} | (
        {"Authorization": f"Bearer {model.api_key}"} if model.api_key else {}
    )
    proxy = find_proxy(url)
    async with (
        network_deadline(peer, model.timeout_s),
        httpx2.AsyncClient(
            verify=ssl_context(),
            proxy=proxy.url if proxy else None,
            trust_env=False,
            timeout=model.timeout_s,
        ) as client,
        client.stream("POST", url, json=_build_request(model, question), headers=headers) as response,
    ):
        body = await read_body(response, peer, MAX_RESPONSE_BYTES)
    value, is_cut_off, tokens = None, False, [question.estimated_tokens, 0]
    with suppress(ValueError, LookupError, TypeError):
        usage = orjson.loads(body)["usage"]
        tokens = [
            min(max(int(usage[key]), 0), _MAX_REPORTED_TOKENS)
            for key in ("prompt_tokens", "completion_tokens")
        ]
    with suppress(ValueError, LookupError, TypeError):
        choice = orjson.loads(body)["choices"][0]
        is_cut_off = dict(choice).get("finish_reason") == "length"
        value = orjson.loads(choice["message"]["content"])["answer"]
    is_valid = Draft202012Validator(dict(question.schema)).is_valid(value)
    return Answer(value if is_valid else None, tokens[0], tokens[1], is_cut_off)


async def ask(pool: Pool, workspace_id: UUID, model: ModelConfig, question: Question) -> Answer:
    """Ask the language model a question, and charge its tokens to the workspace's daily budget.

    An estimate is charged before the call and corrected afterward, so concurrent and interrupted calls count
    against the budget too.

    Raises:
        PermanentError: `advisory.budget`. See `complete` for the other errors.
    """

    async def charge(tokens: int, *conditions: query.Condition) -> bool:
        statement = update(settings).where(settings.c.workspace_id == workspace_id, *conditions)
        statement = statement.values(
            tokens_used=func.greatest(0, TOKENS_USED_TODAY + tokens), tokens_day=TODAY
        )
        async with pool.acquire() as conn:
            return await query.execute(conn, statement) > 0

    estimate, limit = question.estimated_tokens, func.least(settings.c.daily_tokens, model.daily_tokens)
    if not await charge(estimate, limit >= TOKENS_USED_TODAY + estimate):
        raise PermanentError(
            "Today's token budget for the language model is spent. Process the document again tomorrow "
            "(UTC), or raise the budget with `runlane advisory configure --daily-tokens N`.",
            code=BUDGET_EXCEEDED,
        )
    try:
        answer = await complete(model, question)
    except PermanentError, TransientError:
        await charge(-estimate)
        raise
    await charge(answer.prompt_tokens + answer.completion_tokens - estimate)
    return answer
