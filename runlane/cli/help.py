"""Sections of the top-level help, and the usage examples of all commands."""

from typing import TYPE_CHECKING, Any, Final

from typer._click.exceptions import BadParameter, UsageError
from typer.core import TyperGroup

from runlane.cli.aliases import normalize, suggest
from runlane.cli.choices import fill_in_choices
from runlane.cli.completion import add_completion

if TYPE_CHECKING:
    from typer._click import Command, Context, HelpFormatter

SECTIONS: Final = {
    "Getting started": ("scan", "demo", "up", "status", "sign-in", "connect", "down", "doctor"),
    "Orchestration": ("workflow", "run", "event", "worker", "schedule", "job", "work"),
    "Attack surface": ("target", "finding", "host", "project", "report", "advisory", "policy"),
    "Alerts": ("notification", "integration"),
    "Operation": ("config", "admin", "api"),
}

EXAMPLES: Final = """\
demo
up --app shop --reload
run start checkout --input order_id=1007 --watch
scan 127.0.0.1 --allow 127.0.0.1/32 --report report.html
up --allow 127.0.0.0/8
target create 127.0.0.1
run start --target 127.0.0.1 --watch
run show @last
run step approve @last review
run step send @last payment '{"charge_id": "ch_1007"}'
run step settle @last refund --reason 'Refunded manually'
run step retry @last charge
workflow list
workflow show checkout
worker queue --app shop
schedule create billing --definition send_invoices --cron '0 6 1 * *'
work enqueue myapp.tasks.add --payload '{"a": 1, "b": 2}'
finding list --severity high,critical
admin key create dashboard --permission runs:read --days 90
admin member invite ana@example.test --group analysts
admin migrate --check
admin workspace create acme
admin serve api
admin docs --check
admin serve gateway
admin serve lanes
admin member update ana@example.test --group admins
admin init --allow 10.0.0.0/8
admin sweep list
admin workspace update default --allow 192.168.1.0/24
integration create webhook siem --set url=https://siem.example.test/hook
notification list --unread
integration create slack security --secrets slack.json --preset urgent-findings
integration test siem
host list --target lab.test
host show dev.lab.test
host rescan dev.lab.test
host tag pci --host pay.lab.test
project create shop --rule domain=shop.lab.test
host service list --port 22 --product openssh
api GET runs/@last/progress
api GET urls -f target=lab.test --paginate
api POST workers/WORKER_ID/drain -f reason=Maintenance
api POST related-domains/accept -F 'domains=["lab-brand.test"]'
api GET jobs/@last/result
workflow show domain_discovery
config check list
config check try redis-no-auth 127.0.0.1:6379
config connector validate manifest.yaml
config connector create manifest.yaml
workflow save discovery.yaml
workflow edit nightly
workflow releases
workflow rollback shop --reason 'Wrong tax'
config secret set site-password --file password.txt
doctor --invariants
down
event list --run @last
event list --type 'workflow.run.*' --follow
event show @last
event emit order.placed '{"order_id": 1007}'
event lanes
finding list --run @last --cve CVE-2021-44228
finding show FINDING_ID
finding triage accepted FINDING_ID --until 2030-01-31 --reason 'Replaced in January'
finding retest FINDING_ID
finding assign ana@example.com --all --host shop.example.test --due 2030-01-31
finding comment 'Patch scheduled' FINDING_ID
finding triage false_positive FINDING_ID --reason 'Test page'
finding list --kind exposure --exploited
finding ticket FINDING_ID --link SEC-12
job list --run @last --retried
job show @last
job cancel --run @last --step ports --yes
advisory sync --from feeds/
advisory feeds
advisory add advisories/ https://vendor.example.test/security.html
advisory search request smuggling
advisory show CVE-2024-7347
connect https://runlane.example.test
policy exclusion create printer.lab.test --reason 'Fragile device'
policy exposure set --tag staff --ports 80,443 --login
policy exposure review --access open
policy exposure review --private wiki.lab.test:443
policy pause create --toolset probe --reason Maintenance
policy pause delete --toolset probe
report --run @last --output report.html
report --target lab.test --format csv
run start --tag prod --set ports.ports=80,443
run list 1007
run list --status failed --since 24h
run cancel --workflow checkout --waits-for approval
run logs @last --follow
run diff @last
run cancel @last --reason 'Wrong target'
run rerun @last --failed
run rerun @last --from ports
run watch @last --timeout 600
run import nmap.xml nuclei.jsonl
run step cancel @last ports
scan shop.example.test --ports 80,443 --fail-on high --report scan.sarif
schedule create nightly --target lab.test --cron '0 2 * * *'
schedule create weekly --tag prod --every 7d
sign-in
sign-in ana@example.com --workspace acme --group analysts
status
target create 10.1.2.0/24 --network office
target import targets.csv
target tag prod --target lab.test
target network create office 10.1.0.0/16
target source set dns --kind cloudflare --secret cloudflare --create-targets
target source records dns --mark dangling
work enqueue items.json
work list --status failed
work release WORKER
work retry @last
worker scan
worker list
worker list --run @last
worker verify
worker verify nmap nuclei
""".splitlines()
"""Each help page shows the first `MAX_EXAMPLES` lines that start with its command."""

MAX_EXAMPLES: Final = 5
_MAX_SUMMARY_LENGTH: Final = 120


class RootGroup(TyperGroup):
    """The top-level command: lists commands by section and adds examples to every help page."""

    def parse_args(self, ctx: Context, args: list[str]) -> list[str]:
        """Add the usage examples to all help pages, then parse the arguments."""
        # The examples must be added first, because parsing is what prints --help.
        complete_help(self, "")
        args = normalize(self, args)
        if not ctx.resilient_parsing and (message := suggest(self, args)):
            ctx.fail(message)
        if "--help" in args:
            fill_in_choices(_find_command(self, args))
        return super().parse_args(ctx, args)

    def invoke(self, ctx: Context) -> Any:
        """Run the subcommand, and add a remedy to its usage errors."""
        try:
            return super().invoke(ctx)
        except UsageError as error:
            if isinstance(error, BadParameter) and error.param and hasattr(error.__cause__, "errors"):
                from runlane_sdk._values.validation import describe_problem

                item = error.__cause__.errors()[0]  # type: ignore[union-attr]
                message = (
                    f"Invalid {error.param.opts[0]} {item['input']!r}: {describe_problem(item).rstrip('.')}."
                )
                raise UsageError(message, error.ctx) from error
            is_scoped = error.ctx and any("--host" in each.opts for each in error.ctx.command.params)
            if is_scoped and type(error) is UsageError:  # All errors but extra arguments have a subclass.
                message = f"{error.message}. Select hosts with --target, --host, --tag or --project."
                raise UsageError(message, error.ctx) from error
            raise

    def format_commands(self, ctx: Context, formatter: HelpFormatter) -> None:
        """List the commands under their section headings."""
        width = max(map(len, self.commands))
        for title, names in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl(
                    [(name.ljust(width), self.commands[name].get_short_help_str()) for name in names]
                )


def _find_command(command: Command, args: list[str]) -> Command:
    for word in args:
        command = getattr(command, "commands", {}).get(word, command)
    return command


def complete_help(command: Command, prefix: str) -> None:
    """Add summaries, examples and shell completion to the command at `prefix` and its subcommands."""
    add_completion(command)
    # An explicit summary is wrapped in command lists instead of being truncated.
    command.short_help = command.get_short_help_str(_MAX_SUMMARY_LENGTH)
    if examples := [f"  runlane {line}" for line in EXAMPLES if f"{line} ".startswith(prefix)]:
        # A leading \b stops the formatter from rewrapping the paragraph.
        command.epilog = "\n".join(["\b", "Examples:", *examples[:MAX_EXAMPLES]])
    if isinstance(command, TyperGroup):
        for name, subcommand in command.commands.items():
            complete_help(subcommand, f"{prefix}{name} ")
