"""The tasks of `task_step` and `linked_runs`, imported by handler processes."""

from runlane_sdk import Host, current_step, task


@task(name="bench.name_host")
def name_host(host: Host) -> str:
    return host.value


@task(name="bench.list_numbers")
def list_numbers(count: int) -> list[int]:
    return list(range(count))


@task(name="bench.list_inputs")
def list_inputs(count: int) -> list[dict[str, int]]:
    return [{"number": number} for number in range(count)]


@task(name="bench.count_down")
def count_down(left: int) -> dict[str, int] | None:
    return {"left": left - 1} if left > 1 else None


@task(name="bench.repeat_number")
def repeat_number(number: int) -> int:
    return number


@task(name="bench.count_numbers")
def count_numbers() -> tuple[int, int]:
    """Return the number of results, and that of those which are in their place."""
    results = current_step().results("each")
    return len(results), sum(each.value == position for position, each in enumerate(results))


@task(name="bench.count_results")
def count_results() -> tuple[int, int]:
    """Return the number of results, and that of the hosts which got their own."""
    results = current_step().results("each")
    return len(results), len({each.host for each in results if each.value == each.host})
