"""Tasks that reveal credentials in every way that a handler can."""

import logging
import subprocess

from runlane_sdk import current_context, task

PASSWORD = "Zq7madeUp42x"


@task
def run_command() -> None:
    print(f"curl -u ana:{PASSWORD} https://lab.test", flush=True)  # noqa: T201
    logging.getLogger(__name__).warning("headers: %r", [(b"x-api-key", PASSWORD.encode())])
    encoded = [f"postgresql%3A%2F%2Fbob%3A{PASSWORD}%40db.test", f"access_token%253D{PASSWORD}"]
    subprocess.run(["false", "--password", PASSWORD, *encoded], check=True)


@task
def announce() -> None:
    data = {"argv": ["tool", "--token", PASSWORD], "note": f"the password is {PASSWORD}", "pwd": PASSWORD}
    current_context().emit("login.tried", data)
