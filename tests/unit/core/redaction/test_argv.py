"""Redaction of argument lists."""

import re

import pytest

from runlane.core.redaction.argv import scrub_argv, scrub_argvs
from runlane.core.redaction.literal import CREDENTIAL_WORDS
from runlane.scanning.protocol import ClaimedJob
from runlane.scanning.worker.lines import ProbeArgv

TOKEN = "c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2VjcmV0c2Vj"


@pytest.mark.parametrize(
    ("argv", "expected"),
    [
        (["nmap", "-p", "80,443", "--", "lab.test"], ["nmap", "-p", "80,443", "--", "lab.test"]),
        (["t", "--api-key", "abc", "-v"], ["t", "--api-key", "***", "-v"]),
        (["t", "--api-key", "--verbose"], ["t", "--api-key", "--verbose"]),
        (["t", "--password=abc"], ["t", "--password=***"]),
        (["t", "-H", "Authorization: Basic YTpi"], ["t", "-H", "Authorization: ***"]),
        (["t", "-H", "Cookie: session=1"], ["t", "-H", "Cookie: ***"]),
        (["t", "-u", "https://me:pw@lab.test/a"], ["t", "-u", "https://***@lab.test/a"]),
        (["t", TOKEN], ["t", "***"]),
        (["t", "ghp_16C7e42F292c6912E7710c838347Ae178B4a"], ["t", "***"]),
        (["t", "-u", "https://lab.test/?sig=abc"], ["t", "-u", "https://lab.test/?sig=***"]),
        (["t", "--public-key", "abc", "--max-tokens=3"], ["t", "--public-key", "abc", "--max-tokens=3"]),
        (["m", '{"options":{"password":"x","depth":2}}'], ["m", '{"options":{"depth":2}}']),
        (["m", r'{"options":{"pass\u0077ord":"x","depth":2}}'], ["m", '{"options":{"depth":2}}']),
        (["m", "{no json"], ["m", "{no json"]),
    ],
)
def test_credentials_are_masked_in_any_argument_position(argv: list[str], expected: list[str]) -> None:
    assert scrub_argv(argv) == expected
    assert scrub_argv(expected) == expected
    assert scrub_argvs([["t", '{"a":"b"}'], argv]) == [["t", '{"a":"b"}'], expected]


@pytest.mark.parametrize("word", CREDENTIAL_WORDS)
def test_every_credential_flag_is_masked(word: str) -> None:
    name = re.sub(r"\[.*?\]\?", "_", word)  # One spelling that the pattern matches.

    assert scrub_argv([f"--{name.upper()}=x", "v"]) == [f"--{name.upper()}=***", "v"]


def test_long_probe_option_is_replaced_by_its_size() -> None:
    options = {"ports": "80", "wordlist": ["word"] * 1_000}

    *command, line = ProbeArgv("dnsprobe", options).build(ClaimedJob("j", 2, {"host": "lab.test"}))

    assert command == ["runlane.scanning.probes", "dnsprobe"]
    assert line == (
        '{"job":"j","target":{"host":"lab.test"},'
        '"options":{"attempt":2,"ports":"80","wordlist":"[7001 bytes]"}}'
    )
