"""The error for a command that needs the extra `server`, which an application's worker lacks."""

import re

from runlane.cli.errors import CommandError, ExitCode


def lacks_server_extra() -> bool:
    """Return whether a package of the extra `server` is missing, as it is in an application's worker."""
    from importlib.metadata import PackageNotFoundError, distribution, requires

    try:
        for requirement in requires("runlane") or ():
            if re.search(r"extra == .server.", requirement):
                distribution(re.split(r"[^\w.-]", requirement)[0])
    except PackageNotFoundError:
        return True
    return False


def describe_missing_server(error: ModuleNotFoundError) -> CommandError:
    return CommandError(
        f"This command needs Runlane's extra `server`, which is not installed (no module {error.name!r}). "
        "Without it, Runlane runs only an application's worker: `runlane worker queue --app MODULE`. "
        "To add it, install Runlane again as 'runlane[server] @ git+URL' or 'WHEEL[server]'.",
        ExitCode.USAGE,
    )
