"""The command lines that adapters build, and their validation of targets and options."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from runlane.core.errors import Invalid
from runlane.core.outcomes import Outcome
from runlane.registry.definitions.model import parse_definition
from runlane.scanning.catalog import PROGRAMS, TOOLS, config_errors
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.tools import RateControl
from runlane.scanning.tools.adapters.adapter import BadTarget, ProcessResult, ToolJob, read_job
from runlane.scanning.tools.adapters.nmap_scripts import run_scripts
from runlane.scanning.tools.adapters.options import PORTS, BadOption, ToolOptions, read_options, schema_errors
from runlane.scanning.worker.address_pinning import EarlyOutcome, pin_address
from runlane.scanning.worker.worker import _candidate_toolsets
from runlane.settings import Settings
from tests.support.scanner.program_jobs import (
    ADAPTERS,
    APP_JOB,
    IPV6_JOB,
    OWN_TEMPLATE,
    TOOL_CONTEXT,
    first_command,
)


@pytest.mark.parametrize("name", sorted(ADAPTERS))
@pytest.mark.parametrize("job", [APP_JOB, IPV6_JOB], ids=["name", "ipv6"])
def test_target_values_appear_only_after_double_dash_or_on_stdin(name: str, job: ToolJob) -> None:
    command = first_command(name, job)

    assert command.argv[0] == ADAPTERS[name].programs[0].name
    assert all(isinstance(argument, str) and argument for argument in command.argv)
    tail = command.argv[command.argv.index("--") + 1 :] if "--" in command.argv else ()
    outside = {job.host, job.address, job.url}
    plain = [argument for argument in command.argv if argument in outside]
    assert list(tail) == plain


def test_ipv6_is_passed_in_each_programs_notation() -> None:
    assert first_command("nmap", IPV6_JOB).argv[-5:] == (
        "-6",
        "-p",
        first_command("nmap", IPV6_JOB).argv[-3],
        "--",
        "::1",
    )
    assert first_command("httpx", IPV6_JOB).stdin == b"https://[::1]:8443\n"
    assert first_command("nuclei", IPV6_JOB).stdin == b"https://[::1]:8443/\n"


@pytest.mark.parametrize(
    "spec",
    [
        {"host": "-oN/etc/cron.d/x"},
        {"host": "a.test --script=x"},
        {"host": "a.test\n--script"},
        {"host": "a.test", "address": "127.0.0.1 -oX"},
        {"host": "a.test", "address": "-iL"},
        {"host": "a.test", "port": "80"},
        {"host": "a.test", "port": 0},
        {"host": "a.test", "url": "file:///etc/passwd"},
        {"host": "a.test", "url": "http://other.test/"},
        {"host": "a.test", "url": "http://u:p@a.test/"},
        {"host": "a.test", "url": "--load-extension=/x"},
        {},
    ],
)
def test_invalid_target_is_rejected(spec: Mapping[str, Any]) -> None:
    with pytest.raises(BadTarget):
        read_job("j", spec)


@given(st.text(max_size=40))
def test_accepted_host_is_safe_as_an_argument(text: str) -> None:
    try:
        job = read_job("j", {"host": text, "address": "192.0.2.7", "port": 80, "url": f"http://{text}/"})
    except BadTarget:
        return

    assert not job.host.startswith("-")
    assert not any(character.isspace() or character in "\x00,;'\"$`" for character in job.host)


@pytest.mark.parametrize("name", sorted(ADAPTERS))
def test_options_are_an_allow_list(name: str) -> None:
    schema = ADAPTERS[name].schema

    assert schema_errors(schema, {"allow": ["127.0.0.0/8"], "timeout_s": 5, "resolver": "127.0.0.1:53"}) == {}
    for option in ("script", "-oX", "templates", "proxy", "args", "headers"):
        assert option in config_errors(name, {option: "x"})


@pytest.mark.parametrize(
    ("name", "config"),
    [
        ("nmap", {"ports": "80;id"}),
        ("nmap", {"ports": []}),
        ("nmap", {"timing": "4"}),
        ("nmap", {"timing": 9}),
        ("nmap", {"banners": "yes"}),
        ("nuclei", {"tags": ["../x"]}),
        ("nuclei", {"tags": ["-t"]}),
        ("nuclei", {"tags": "cve"}),
        ("nuclei", {"severity": ["terrible"]}),
        ("nuclei", {"templates": ["/etc/passwd"]}),
        ("nuclei", {"templates": [OWN_TEMPLATE.replace("id: own", "id: ../own")]}),
        ("nuclei", {"templates": [OWN_TEMPLATE.replace("author: us, ", "")]}),
        ("nuclei", {"templates": [OWN_TEMPLATE, OWN_TEMPLATE]}),
        *(
            ("nuclei", {"templates": [f"{OWN_TEMPLATE}\n{key}: []"]})
            for key in ("code", "file", "javascript", "flow")
        ),
        ("httpx", {"threads": True}),
        ("httpx", {"resolver": "dns.example.com"}),
        ("httpx", {"resolver": "127.0.0.1:99999"}),
        ("httpx", {"allow": ["10.0.0.0/99"]}),
        ("httpx", {"timeout_s": -1}),
    ],
)
def test_invalid_option_is_rejected_by_server_and_worker(name: str, config: dict[str, Any]) -> None:
    document = {"name": "d", "jobs": {"one": {"run": name, "config": config}}}

    with pytest.raises(Invalid) as refused:
        parse_definition(document)

    assert refused.value.code == "definition.invalid"
    assert list(refused.value.fields) == [f"jobs.one.config.{next(iter(config))}"]
    with pytest.raises(BadOption, match=f"^Invalid option '{next(iter(config))}': "):
        read_options(ADAPTERS[name].schema, config)


def test_wildcard_config_applies_only_to_steps_that_accept_it() -> None:
    document = {"name": "d", "jobs": {"ports": {"run": "nmap"}, "names": {"run": "dnsprobe"}}}

    merged = parse_definition(document).with_config(
        {"*": {"wordlist": ["a"], "resolver": "127.0.0.1:53"}, "ports": {"ports": "80"}}
    )

    assert [step.config for step in merged.steps] == [
        {"resolver": "127.0.0.1:53", "ports": "80"},
        {"wordlist": ["a"], "resolver": "127.0.0.1:53"},
    ]
    with pytest.raises(Invalid) as refused:
        parse_definition(document).with_config({"ports": {"ports": "x"}})
    assert list(refused.value.fields) == ["config.ports.ports"]


def test_forbidden_resolver_is_rejected() -> None:
    with pytest.raises(BadOption, match="resolver"):
        read_options({}, {"resolver": "127.0.0.1:53"})
    assert read_options({}, {"resolver": "127.0.0.1:53", "allow": ["127.0.0.0/8"]}).resolver == (
        "127.0.0.1",
        53,
    )


def test_excluded_ports_are_removed_from_the_port_list() -> None:
    options = read_options({"ports": PORTS}, {"ports": "21-23", "deny": [":22", ".test"]})

    assert options.ports("ports") == [21, 23]
    with pytest.raises(BadOption, match="option 'deny'"):
        read_options({}, {"deny": ["not a name"]})
    with pytest.raises(BadOption, match="resolver"):
        read_options({}, {"resolver": "8.8.8.8:53", "deny": ["8.8.8.0/24"]})


@pytest.mark.parametrize(
    "deny", [{"options": [".test"]}, {"options": ["127.0.0.1/32"]}, {"target": [":80"]}, {"target": ["?"]}]
)
async def test_excluded_target_starts_no_program(deny: dict[str, list[str]]) -> None:
    target = {"host": "a.test", "address": "127.0.0.1", "port": 80, "deny": deny.get("target", [])}
    options = read_options({}, {"allow": ["127.0.0.0/8"], "deny": deny.get("options", [])})

    refused = await pin_address(ClaimedJob("job", 1, target), ADAPTERS["httpx"], options)

    assert isinstance(refused, EarlyOutcome)
    assert refused.outcome is (Outcome.FATAL if deny == {"target": ["?"]} else Outcome.SKIPPED)


async def test_subfinder_refuses_internal_networks() -> None:
    bound = read_options(ADAPTERS["subfinder"].schema, {"allow": ["10.0.0.0/8"], "bound": True})

    refused = await pin_address(ClaimedJob("job", 1, {"host": "corp.test"}), ADAPTERS["subfinder"], bound)

    assert refused == EarlyOutcome(
        Outcome.SKIPPED, "The tool was not run, because it would send internal host names to third parties."
    )


@pytest.mark.parametrize("name", ["httpx", "subfinder"])
def test_program_without_progress_output_may_stay_silent(name: str) -> None:
    assert ADAPTERS[name].silence_s > TOOLS[name].timeout_s * TOOLS[name].large_max_batch


def test_invalid_screenshot_options_are_rejected() -> None:
    config = {"width": 1, "height": 600, "exclude_paths": ["admin"]}

    assert set(config_errors("screenshot", config)) == {"width", "exclude_paths"}


@pytest.mark.parametrize("name", [n for n in ADAPTERS if TOOLS[n].rate_control is RateControl.THROTTLED])
def test_throttled_tool_passes_the_rate_limit_to_its_program(name: str) -> None:
    assert "7" in first_command(name, options=ToolOptions(rate_per_s=7)).argv


def test_workers_offer_every_tool_with_its_slots_by_default() -> None:
    slots = _candidate_toolsets(Mock(toolsets=Settings.model_construct().worker_slots), None, {})

    assert [name for name, tool in TOOLS.items() if tool.toolset not in slots] == []
    assert [name for name in PROGRAMS if slots[TOOLS[name].toolset] != TOOLS[name].slots] == []


def test_start_urls_of_the_service_are_passed_on() -> None:
    options = ToolOptions(values={"start_urls": [f"{APP_JOB.url}app/", "http://other.test/x/"]})
    command = first_command("nuclei", options=options)

    assert command.stdin.decode().split() == [APP_JOB.url, f"{APP_JOB.url}app/"]


def test_product_name_cannot_inject_a_nuclei_argument_or_file() -> None:
    argv = first_command("nuclei", replace(APP_JOB, products=("-code /etc/passwd", "Spring Boot"))).argv

    tags = argv[argv.index("-tags") + 1].split(",")
    assert "springboot" in tags
    assert all(tag[0].isalnum() and tag.replace("-", "").isalnum() for tag in tags)


@pytest.mark.parametrize("is_asked", [False, True])
def test_nmap_tries_default_logins_only_when_asked(is_asked: bool) -> None:
    command = first_command(
        "nmapcheck", replace(APP_JOB, service="http"), ToolOptions(values={"default_logins": is_asked})
    )

    assert ("http-default-accounts" in " ".join(command.argv)) is is_asked


def test_nmap_detects_no_version_on_an_excluded_port() -> None:
    argv = first_command("nmapprobe", replace(APP_JOB, open_ports=(22, 80)), ToolOptions(deny=(":22",))).argv

    assert argv[argv.index("-p") + 1] == "80"


@pytest.mark.parametrize("is_intrusive", [False, True])
def test_exploit_that_nmap_leaves_out_is_no_gap(is_intrusive: bool) -> None:
    command, reader = run_scripts(IPV6_JOB, ToolOptions(values={"intrusive": is_intrusive}), TOOL_CONTEXT)
    reader.feed(
        b'<nmaprun><host><ports><port><state state="open"/></port></ports></host><finished/></nmaprun>'
    )

    outcome = reader.conclude(ProcessResult(0, ""))

    assert ("ssl-heartbleed" in " ".join(command.argv)) is is_intrusive
    assert (outcome.complete, outcome.reason, outcome.note) == (True, None, None)
