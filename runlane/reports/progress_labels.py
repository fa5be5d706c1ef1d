"""The wording of progress figures, which the console and reports share."""

from typing import Final

from runlane.inventory.statistics.progress import ProgressFigures, Standing

LABELS: Final = {
    "open": "Open",
    "new": "New",
    "reopened": "Reopened",
    "fixed": "Fixed",
    "no_longer_seen": "No longer seen",
    "median_days_to_fix": "Time to fix",
    "on_time_share": "On time",
    "median_age_days": "Median age",
    "overdue": "Overdue",
    "postponed": "Postponed",
}
EXPLANATION: Final = (
    "Time to fix is the median of the fixes that a scan verified. Overdue findings count as not on time. "
    "That goes by the project's date, even if a person has postponed the finding. "
    "A reopened finding's age starts again."
)


def format_figures(figures: ProgressFigures) -> dict[str, str]:
    """Return a text for each key of `LABELS`. A figure without data is a dash, never zero."""
    texts = {
        "median_days_to_fix": _format_days(figures.median_days_to_fix),
        "median_age_days": _format_days(figures.median_age_days),
        "on_time_share": format_on_time(figures),
    }
    return {name: texts.get(name) or f"{getattr(figures, name):,}" for name in LABELS}


def format_on_time(figures: ProgressFigures | Standing) -> str:
    """Return the share of findings that ended on time. It is rounded down, so that 100% means all."""
    due = figures.fixed_on_time + figures.fixed_late + figures.overdue
    return f"{100 * figures.fixed_on_time // due}%" if due else "–"


def _format_days(days: float | None) -> str:
    if days is None:
        return "–"
    return "< 1 day" if days < 1 else "1 day" if round(days) == 1 else f"{round(days):,} days"
