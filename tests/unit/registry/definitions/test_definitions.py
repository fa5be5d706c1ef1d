"""Parsing and validation of workflow definitions."""

import pytest

from runlane.core.errors import Invalid
from runlane.registry.definitions.builtin import BUILTIN
from runlane.registry.definitions.model import MAX_SOURCE_BYTES, connector_slugs, parse_definition
from runlane.scanning.catalog import TOOLS
from runlane_sdk._engine.definitions.model import MAX_OPTIONS_BYTES


def definition_errors(source: bytes | str | dict[str, object]) -> dict[str, str]:
    with pytest.raises(Invalid) as caught:
        parse_definition(source)
    assert caught.value.code == "definition.invalid"
    return caught.value.fields or {"": caught.value.detail}


def test_yaml_and_json_give_the_same_definition() -> None:
    text = "name: n\non: request\njobs:\n  a: {run: noop}\n  b: {run: noop, needs: [a], tolerance: 10%}\n"
    steps = '{"a": {"run": "noop"}, "b": {"run": "noop", "needs": ["a"], "tolerance": "10%"}}'
    json = f'{{"name": "n", "jobs": {steps}}}'

    assert parse_definition(text) == parse_definition(json)


def test_definition_round_trips_through_json() -> None:
    definition = BUILTIN["domain_discovery"]

    assert parse_definition(definition.as_json()) == definition


def test_all_errors_are_reported_at_once() -> None:
    found = definition_errors(
        {
            "name": "",
            "extra": 1,
            "jobs": {"a": {"run": "no-such", "tolerance": "x"}, "B!": {"run": "noop"}, "c": 3},
        }
    )

    assert {"name", "extra", "jobs.a.run", "jobs.a.tolerance", "jobs.B!", "jobs.c"} <= found.keys()


def test_dependency_cycle_is_reported_for_each_step_in_it() -> None:
    found = definition_errors(
        {
            "name": "n",
            "jobs": {
                "a": {"run": "noop", "needs": ["b"]},
                "b": {"run": "noop", "needs": ["a"]},
                "c": {"run": "noop"},
            },
        }
    )

    assert found.keys() == {"jobs.a.needs", "jobs.b.needs"}


@pytest.mark.parametrize(
    "source",
    [
        "jobs: &x {a: {run: noop}}\nname: n\ncopy: *x",
        "name: n\nname: m\njobs: {a: {run: noop}}",
        "- 1",
        "{",
        b"\xff\xfe",
        "x" * (MAX_SOURCE_BYTES + 1),
        "name: !!python/object:os.system x\njobs: {}",
    ],
    ids=["alias", "twice", "list", "torn", "not-utf8", "too-long", "python-tag"],
)
def test_hostile_sources_are_refused(source: bytes | str) -> None:
    definition_errors(source)


def test_undo_step_needs_its_target_and_is_stored_as_written() -> None:
    jobs = {"book": {"run": "task:book"}, "refund": {"run": "task:refund", "undoes": "book"}}

    definition = parse_definition({"name": "trip", "jobs": jobs})

    assert (definition.steps[1].needs, definition.steps[1].condition) == (("book",), "undo")
    assert parse_definition(definition.as_json()) == definition


@pytest.mark.parametrize(
    ("step", "field", "words"),
    [
        ({"undoes": "nothing"}, ".undoes", "'nothing'"),
        ({"undoes": ""}, ".undoes", "''"),
        ({"undoes": "x"}, ".undoes", "'x'"),
        ({"undoes": "gate"}, ".undoes", "name a task without `undoes`, a child or a `receive`"),
        ({"undoes": "refund"}, ".undoes", "without `undoes`"),
        ({"undoes": "pay"}, ".undoes", "several"),
        ({"undoes": "book", "run": "portprobe"}, ".run", "Only a task"),
        ({"undoes": "book", "needs": ["pay"]}, "", "takes no `needs`"),
        ({"needs": ["refund"], "if": "always"}, ".needs", "runs last"),
        ({"for_each": "refund"}, ".for_each", "runs last"),
        ({"undoes": "book", "for_each": "pay"}, "", "Use 'book'"),
    ],
)
def test_invalid_undo_is_refused(step: dict[str, object], field: str, words: str) -> None:
    task = {"run": "task:any"}
    jobs = {"book": task, "pay": task, "gate": {"run": "approval"}, "refund": task | {"undoes": "pay"}}

    assert words in definition_errors({"name": "t", "jobs": jobs | {"x": task | step}})[f"jobs.x{field}"]


def test_step_override_takes_precedence_over_wildcard() -> None:
    definition = parse_definition(
        {"name": "n", "jobs": {"a": {"run": "noop", "config": {"exit": 1, "data": 1}}, "b": {"run": "noop"}}}
    )

    merged = definition.with_config({"*": {"exit": 2}, "b": {"exit": 3}})

    assert [dict(step.config) for step in merged.steps] == [{"exit": 2, "data": 1}, {"exit": 3}]


def test_config_for_a_step_that_does_not_exist_is_refused() -> None:
    with pytest.raises(Invalid):
        BUILTIN["domain_discovery"].with_config({"nope": {}})


@pytest.mark.parametrize("tool", TOOLS)
def test_every_tool_rejects_unknown_options(tool: str) -> None:
    found = definition_errors({"name": "n", "jobs": {"a": {"run": tool, "config": {"resolvr": "x"}}}})

    assert "resolver" in found["jobs.a.config.resolvr"]


@pytest.mark.parametrize(
    ("step", "option", "value", "hint"),
    [
        ("ports", "prots", "22,23", "ports"),
        ("*", "prots", "22,23", "ports"),
        ("ports", "ports", 70_000, "70000"),
        ("ports", "concurrency", 0, "1"),
        ("subdomains", "wordlist", ["a b"], "a b"),
        ("findings", "max_pages", "many", "whole number"),
        ("findings", "default_logins", "yes", "true or false"),
    ],
)
def test_invalid_probe_option_is_rejected(step: str, option: str, value: object, hint: str) -> None:
    with pytest.raises(Invalid) as rejected:
        BUILTIN["domain_discovery"].with_config({step: {option: value}})

    assert hint in rejected.value.fields[f"config.{step}.{option}"]


def test_total_options_size_is_limited_after_wildcard_expansion() -> None:
    steps = {f"s{number}": {"run": "noop"} for number in range(100)}
    definition = parse_definition({"name": "n", "jobs": steps})

    definition.with_config({"*": {"data": "x" * (MAX_OPTIONS_BYTES // 101)}})
    with pytest.raises(Invalid) as rejected:
        definition.with_config({"*": {"data": "x" * (MAX_OPTIONS_BYTES // 100)}})

    assert rejected.value.code == "definition.too_large"


SECRETS: dict[str, dict[str, object]] = {
    "password": {"password": "hunter2"},
    "token": {"api_token": ["a", "b"]},
    "number": {"passphrase": 12345},
    "header": {"headers": {"Authorization": "Bearer x", "Accept": "text/html"}},
    "header line": {"headers": ["Accept: text/html", "Cookie: session=1"]},
    "nested": {"login": [{"user": "a"}, {"client_secret": {"value": "x"}}]},
    "private key": {"identity": "-----BEGIN RSA PRIVATE KEY-----"},
    "url": {"proxy": "http://me:hunter2@proxy.test:3128"},
    "reference with more": {"password": {"secret_ref": "db", "value": "hunter2"}},
}


@pytest.mark.parametrize("config", SECRETS.values(), ids=SECRETS)
def test_inline_credential_is_rejected_without_being_echoed(config: dict[str, object]) -> None:
    step: dict[str, object] = {"run": "noop"}
    definition = parse_definition({"name": "n", "jobs": {"a": step}})

    with pytest.raises(Invalid) as in_definition:
        parse_definition({"name": "n", "jobs": {"a": step | {"config": config}}})
    with pytest.raises(Invalid) as in_run:
        definition.with_config({"*": config})

    for rejected, start in ((in_definition.value, "jobs.a.config."), (in_run.value, "config.*.")):
        assert rejected.code == "definition.inline_secret"
        assert len(rejected.fields) == 1
        assert all(path.startswith(start) for path in rejected.fields)
        assert not any(secret in str((rejected.detail, rejected.fields)) for secret in ("hunter2", "Bearer"))


@pytest.mark.parametrize(
    "config",
    [
        {"password": {"secret_ref": "db"}, "headers": {"Authorization": {"secret_ref": "api"}}},
        {"default_logins": True, "password": None, "check_tokens": False},
        {
            "wordlist": ["token", "secret", "sk-docs", "a" * 60],
            "ports": "1-1024",
            "url": "http://a.test:80/x@y",
        },
    ],
)
def test_secret_references_and_ordinary_words_are_accepted(config: dict[str, object]) -> None:
    config = {"data": config}
    definition = parse_definition({"name": "n", "jobs": {"a": {"run": "noop", "config": config}}})

    assert definition.with_config({"a": config}).steps[0].config == config


def test_inline_credential_is_reported_alongside_other_errors() -> None:
    found = definition_errors({"name": "n", "jobs": {"a": {"run": "no-such", "config": {"token": "x"}}}})

    assert found.keys() == {"jobs.a.run", "jobs.a.config.token"}


def test_credentials_are_detected_at_any_depth() -> None:
    config: dict[str, object] = {"token": "x"}
    for _ in range(5_000):
        config = {"data": config}

    with pytest.raises(Invalid) as rejected:
        parse_definition({"name": "n", "jobs": {"a": {"run": "noop", "config": config}}})

    assert rejected.value.code == "definition.inline_secret"


def test_excessively_nested_options_are_rejected() -> None:
    definition = parse_definition({"name": "n", "jobs": {"a": {"run": "noop"}}})
    config: dict[str, object] = {}
    for _ in range(400):
        config = {"data": config}

    with pytest.raises(Invalid) as rejected:
        definition.with_config({"a": config})

    assert rejected.value.fields.keys() == {"config.a"}


@pytest.mark.parametrize(
    "text",
    ["? [a]\n: b\n", "? {a: b}\n: c\n", "name: &x a\njobs: *x\n", "a: !!set {b}\n", "a: !!binary aGk=\n"],
)
def test_yaml_features_beyond_json_are_rejected(text: str) -> None:
    assert definition_errors(text)


def test_yaml_dates_and_keys_are_read_as_strings() -> None:
    definition = parse_definition("name: 2026-12-01\njobs:\n  1: {run: noop}\n")

    assert (definition.name, definition.steps[0].step_id) == ("2026-12-01", "1")


@pytest.mark.parametrize("key", ["name", "run", "needs", "config", "tolerance"])
@pytest.mark.parametrize("value", [None, True, 1.5, [[]]])
def test_step_field_of_the_wrong_type_is_reported_at_its_path(key: str, value: object) -> None:
    document: dict[str, object] = {"name": "n", "jobs": {"a": {"run": "noop", key: value}}}

    (path,) = definition_errors(document)

    assert path.startswith(f"jobs.a.{key}")
    assert not connector_slugs(document)


def test_errors_do_not_repeat_oversized_names() -> None:
    name = "x" * 10_000

    with pytest.raises(Invalid) as label:
        parse_definition({"name": "scan", "jobs": {"a": {"run": "dnsprobe", "name": name}}})
    with pytest.raises(Invalid) as step:
        BUILTIN["domain_discovery"].with_config({name: {}})

    assert list(label.value.fields) == ["jobs.a.name"]
    assert len(str(label.value.fields)) < 300
    assert len(str(step.value.fields)) < 300


def test_only_the_third_party_definition_contacts_third_parties() -> None:
    names = [
        name for name, each in BUILTIN.items() if any(step.tool_id == "subfinder" for step in each.steps)
    ]

    assert names == ["third_party_discovery"]


@pytest.mark.parametrize("name", BUILTIN)
def test_builtin_definitions_depend_on_no_external_program(name: str) -> None:
    assert tuple(step.tool_id for step in BUILTIN[name].steps if not step.is_optional) == tuple(
        step.tool_id for step in BUILTIN["builtin_only"].steps
    )


def test_for_each_needs_its_step_and_no_target() -> None:
    jobs = {"a": {"run": "task:a"}, "b": {"run": "task:b", "for_each": "a", "if": "always"}}

    definition = parse_definition({"name": "n", "jobs": jobs})

    assert (definition.steps[1].needs, definition.needs_targets) == (("a",), False)
    assert parse_definition(definition.as_json()) == definition


@pytest.mark.parametrize(
    ("source", "step", "words"),
    [
        ("host", {"run": "task:a"}, "rename the step"),
        ("ports", {"run": "portprobe"}, "runs no task"),
        ("a", {"run": "task:a", "needs": "b"}, "cycle"),
    ],
)
def test_for_each_refuses_a_step_that_cannot_give_elements(source: str, step: object, words: str) -> None:
    jobs = {source: step, "b": {"run": "task:b", "for_each": source}}

    assert words in str(definition_errors({"name": "n", "jobs": jobs}))


@pytest.mark.parametrize(
    "config",
    [{"page_token": "2"}, {"token": 5}, {"secret_name": "prod-db"}, {"credentials": {"user": "ana"}}],
)
def test_task_takes_an_ordinary_value_under_a_name_like_a_credential(config: dict[str, object]) -> None:
    definition = parse_definition({"name": "n", "jobs": {"a": {"run": "task:a", "config": config}}})

    assert definition.with_config({"a": config}).steps[0].config == config


@pytest.mark.parametrize(
    "config",
    [
        {"password": "abc"},
        {"api_key": "Zq7madeUp42x"},
        {"credentials": {"password": 1234}},
        {"url": "postgres://ana:abc@db/shop"},
        {"header": "Authorization: Bearer Zq7madeUp42x"},
    ],
)
def test_credential_for_a_task_is_refused_with_a_remedy_that_tasks_have(config: dict[str, object]) -> None:
    definition = parse_definition({"name": "n", "jobs": {"a": {"run": "task:a"}}})

    with pytest.raises(Invalid, match="environment of the task's worker"):
        parse_definition({"name": "n", "jobs": {"a": {"run": "task:a", "config": config}}})
    with pytest.raises(Invalid, match="environment of the task's worker"):
        definition.with_config({"a": config})
