"""The example applications run from their READMEs, in environments without the server."""

import os
import re
import shutil
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

# Tasks with Django's PostgreSQL backend, and with Sentry's SDK sending to a local receiver.
PROBES = """
import os, sentry_sdk
from asgiref.sync import sync_to_async
from django.db import connection, connections
from runlane_sdk import task

@task
def query():
    connections["pooled"].cursor().execute("SELECT")
    return os.getpid(), connection.cursor().execute("SELECT pg_backend_pid()").fetchone()[0]

@task
async def query_async():
    return await sync_to_async(query)()

@task
def crash(tag: str):
    sentry_sdk.set_tag(tag, "set")
    raise RuntimeError("out of paper")
"""
PROBE_SETTINGS = """
import json, psycopg
from shop.settings import *

URL = json.load(open(".runlane/environment.json"))["RUNLANE_DATABASE_URL"]
OPTIONS = psycopg.conninfo.conninfo_to_dict(URL)
DATABASES["default"] = {"ENGINE": "django.db.backends.postgresql", "NAME": OPTIONS["dbname"],
                        "OPTIONS": OPTIONS, "CONN_MAX_AGE": None, "CONN_HEALTH_CHECKS": True}
DATABASES["pooled"] = DATABASES["default"] | {"OPTIONS": OPTIONS | {"pool": True}, "CONN_MAX_AGE": 0}
"""
DRIVER = """
import contextlib, gzip, http.server, json, os, queue, subprocess, sys, threading, time
from django.db import connection
from runlane_sdk import Client, WorkFailed
from probes import crash, query, query_async

events = queue.Queue()

class Sentry(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        body = gzip.decompress(self.rfile.read(int(self.headers["Content-Length"])))
        if b"out of paper" in body:
            events.put(json.loads(body.splitlines()[2]))
        self.send_response(200)
        self.end_headers()

server = http.server.HTTPServer(("127.0.0.1", 0), Sentry)
threading.Thread(target=server.serve_forever, daemon=True).start()
os.environ.update(SENTRY_DSN=f"http://key@127.0.0.1:{server.server_port}/1", RUNLANE_WORK_SLOTS="1")

@contextlib.contextmanager
def serving(async_slots):
    argv = [sys.argv[1], "worker", "queue", "--app", "probes"]
    worker = subprocess.Popen(argv, env=os.environ | {"RUNLANE_WORK_ASYNC_SLOTS": async_slots})
    try:
        while "probes.crash" not in [kind["name"] for kind in Client().get("/v1/work-items/kinds")["items"]]:
            assert worker.poll() is None
            time.sleep(0.2)
        yield
    finally:
        worker.terminate()
        worker.wait()

with serving("0"):
    pids = set()
    for number, each in enumerate([query, query, query_async, query_async]):
        item = each.enqueue()
        pid, backend = item.result(120)
        pids.add(pid)
        assert Client().get_item(item.id).attempts == 1
        with contextlib.suppress(WorkFailed):
            crash.enqueue(f"own{number}").result(120)
        tags = events.get(timeout=60)["tags"]
        assert tags["runlane.kind"] == "probes.crash"
        assert [tag for tag in tags if "own" in tag] == [f"own{number}"]
        assert connection.cursor().execute(f"SELECT pg_terminate_backend({backend}, 60000)").fetchone()[0]
    print(len(pids), "handler process")

with serving("1"):  # In a shared process, each attempt has a connection of its own.
    (first_pid, first), (second_pid, second) = (query_async.enqueue().result(120) for _ in range(2))
    assert first_pid == second_pid and first != second
    while connection.cursor().execute(f"SELECT 1 FROM pg_stat_activity WHERE pid = {first}").fetchone():
        time.sleep(0.2)
"""
RUN_PROBES = """
.venv/bin/pip install "psycopg[binary,pool]" django-tasks pytest
DJANGO_SETTINGS_MODULE=probe_settings .venv/bin/python driver.py "$RUNLANE/.venv/bin/runlane"
DJANGO_SETTINGS_MODULE=backend_settings .venv/bin/python -m pytest -q backend_checks.py
"""


def copy_example(name: str, folder: Path) -> list[str]:
    """Copy an example and return its README's blocks of commands."""
    shutil.copytree(ROOT / "examples" / name, folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns(".*"))
    return re.findall(r"^```sh\n(.*?)^```$", (folder / "README.md").read_text(), re.DOTALL | re.MULTILINE)


def run_readme(name: str, folder: Path, extra: str = "", up_options: str = "") -> str:
    """Run an example's commands and check the output that their comments promise."""
    if not shutil.which("curl"):
        pytest.skip("curl is not installed")
    steps, stop = copy_example(name, folder)
    steps = steps.replace(" up --detach", f" up --detach{up_options}") + extra
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    env = {name: value for name, value in os.environ.items() if not name.startswith(("PYTHON", "PYTEST"))}
    path = os.pathsep.join([str(Path(sys.executable).parent), env["PATH"]])
    result = subprocess.run(
        ["sh", "-ec", f"trap 'set +e\n{stop}' EXIT\n{steps}"],
        cwd=folder,
        env=env | {"PATH": path, "RUNLANE": str(ROOT), "PIP_COMPILE": "0", "PORT": str(port)},
        capture_output=True,
        text=True,
    )
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr
    for promised in re.findall(r"# prints (.*)", steps):
        assert promised in result.stdout
    return result.stdout


def test_fastapi_and_workflow_examples(tmp_path: Path) -> None:
    """They share one installation, which gets the options of both READMEs."""
    start, *steps, stop = copy_example("workflows", tmp_path)
    setup, options = start.strip().split("runlane up --detach")
    workflows = f"(\ntrap '{stop.splitlines()[0]}' EXIT\n{setup}{''.join(steps)})"

    assert "1 passed" in run_readme("fastapi", tmp_path, workflows, options)

    assert "\nsupport: " in (tmp_path / "review.txt").read_text()
    assert list(tmp_path.glob("*.draft")) == []


def test_finding_is_fixed_and_retested_and_then_returns(tmp_path: Path) -> None:
    output = run_readme("retest", tmp_path, up_options=" 2>&1")

    assert "5 passed" in output
    assert "Workflows     remedy\nNext:         runlane workflow show remedy" in output


def test_django_example_with_sentry_lost_connections_and_tasks_backend(tmp_path: Path) -> None:
    shutil.copytree(ROOT / "tests/e2e/django_tasks_project", tmp_path, dirs_exist_ok=True)
    for name, source in {"probes": PROBES, "probe_settings": PROBE_SETTINGS, "driver": DRIVER}.items():
        (tmp_path / f"{name}.py").write_text(source)

    assert "1 handler process" in run_readme("django", tmp_path, RUN_PROBES)
