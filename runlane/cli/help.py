"""Sections of the top-level help, and the usage examples of all commands."""

from typing import TYPE_CHECKING, Final

from typer.core import TyperGroup

from runlane.cli.aliases import normalize, suggest
from runlane.cli.completion import add_completion

if TYPE_CHECKING:
    from typer._click import Command, Context, HelpFormatter

SECTIONS: Final = {
    "Getting started": ("scan", "demo", "up", "status", "sign-in", "connect", "down", "doctor"),
    "Runs": ("target", "run", "job", "schedule", "config", "policy"),
    "Results": ("finding", "host", "report", "alert", "advisory"),
    "Background tasks": ("work",),
    "Operation": ("worker", "admin"),
}

EXAMPLES: Final = """\
scan 127.0.0.1 --allow 127.0.0.1/32 --report report.html
demo
up --allow 127.0.0.0/8
target create 127.0.0.1
run start --target 127.0.0.1 --watch
finding list --target 127.0.0.1 --severity high
admin key create dashboard --permission runs:read --days 90
admin lane status
admin member invite ana@example.test --group analysts
admin migrate --check
admin workspace create acme
admin serve api
admin dead-letter list --status open
admin dead-letter redrive --lane integrations
admin docs --check
admin serve gateway
admin lane pause integrations --reason Maintenance
admin serve lanes
admin member update ana@example.test --group admins
admin session list
admin permission-group save triage --permission inventory:read --permission inventory:write
admin init --allow 10.0.0.0/8
admin sweep list
admin workspace update default --allow 192.168.1.0/24
alert integration create webhook siem --set url=https://siem.example.test/hook
alert notification list --unread
alert event list --type job.failed
alert event tail --min-severity high
alert integration test siem
alert integration replay siem --since 2026-12-01T00:00Z --state failed
alert notification mute --target lab.test --minutes 30
alert notification rule set urgent --min-severity high
host list --target lab.test
host show dev.lab.test
host rescan dev.lab.test
host tag pci --host pay.lab.test
host note pay.lab.test 'Owner: payments team'
host project create shop --rule domain=shop.lab.test
host screenshot download @last page.png
host service list --port 22 --product openssh
host service show app.lab.test:443
host summary lab.test
host url list --target lab.test --json
config definition show domain_discovery
config check list
config check try redis-no-auth 127.0.0.1:6379
config connector validate manifest.yaml
config connector create manifest.yaml
config definition save discovery.yaml
config definition edit nightly
config secret set site-password --file password.txt
doctor --invariants
down
finding list --run @last --cve CVE-2021-44228
finding show FINDING_ID
finding add 'Weak password reset' https://shop.example.test/reset --severity high
finding groups --severity high,critical
finding count --since 7d
finding assign ana@example.com --all --host shop.example.test --due 2030-01-31
finding due 2030-01-31 FINDING_ID
finding severity low FINDING_ID --reason 'Internal only'
finding comment 'Patch scheduled' FINDING_ID
finding triage false_positive FINDING_ID --reason 'Test page'
finding retest FINDING_ID
finding ticket FINDING_ID --link SEC-12
finding exposure list --target lab.test --exploited
job list --run @last --retried
job show @last
job explain @last
job result @last --output result.ndjson
job cancel --run @last --step ports --yes
job operation show @last --wait
advisory sync --from feeds/
advisory feeds
advisory add advisories/ https://vendor.example.test/security.html
advisory search request smuggling
advisory show CVE-2024-7347
advisory pin CVE-2024-7347 severity low --reason 'The module is disabled'
advisory bind product 'NGINX OSS' nginx
advisory claims --status proposed
advisory configure --pack products.yaml
connect https://runlane.example.test
policy exclusion create --host printer.lab.test --reason 'Fragile device'
policy blackout once 2030-12-24T18:00Z 2030-12-27T06:00Z --target lab.test
policy blackout weekly 1,2,3,4,5 09:00 17:00 --time-zone Europe/Berlin
policy pause create --toolset probe --reason Maintenance
policy pause delete --toolset probe
policy rate set 100 --target lab.test
report --run @last --output report.html
report --target lab.test --format csv
run start --tag prod --set ports.ports=80,443
run list --status failed --since 24h
run show @last
run diff @last
run cancel @last --reason 'Wrong target'
run plan --tag production
run rerun @last --from ports
run watch @last --timeout 600
run import nmap.xml nuclei.jsonl
run stats jobs.failed --days 90 --by week
run step cancel @last ports
scan shop.example.test --ports 80,443 --fail-on high --report scan.sarif
schedule create nightly --target lab.test --cron '0 2 * * *'
schedule history nightly
sign-in
sign-in ana@example.com --workspace acme --group analysts
status
target create 10.1.2.0/24 --network office
target import targets.csv
target tag prod --target lab.test
target related list
target related accept lab-brand.test
target network create office 10.1.0.0/16
target source set dns --kind cloudflare --secret cloudflare --create-targets
target source records dns --mark dangling
work enqueue @items.json
work list --status failed
work release WORKER
work retry @last
worker scan
worker list
worker drain WORKER_ID
worker verify
worker verify nmap nuclei
""".splitlines()
"""Each help page shows the first `MAX_EXAMPLES` lines that start with its command."""

MAX_EXAMPLES: Final = 5
_MAX_SUMMARY_LENGTH: Final = 120


class RootGroup(TyperGroup):
    """The top-level command: lists commands by section and adds examples to every help page."""

    def parse_args(self, ctx: "Context", args: list[str]) -> list[str]:
        """Add the usage examples to all help pages, then parse the arguments."""
        # The examples must be added first, because parsing is what prints --help.
        complete_help(self, "")
        args = normalize(self, args)
        if not ctx.resilient_parsing and (message := suggest(self, args)):
            ctx.fail(message)
        return super().parse_args(ctx, args)

    def format_commands(self, ctx: "Context", formatter: "HelpFormatter") -> None:
        """List the commands under their section headings."""
        width = max(map(len, self.commands))
        for title, names in SECTIONS.items():
            with formatter.section(title):
                formatter.write_dl(
                    [(name.ljust(width), self.commands[name].get_short_help_str()) for name in names]
                )


def complete_help(command: "Command", prefix: str) -> None:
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
