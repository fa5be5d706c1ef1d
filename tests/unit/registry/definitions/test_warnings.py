"""Which uses of `if: always` look like a way around an approval."""

import pytest

from runlane.registry.definitions.warnings import describe_unguarded_joins
from tests.support.registry.task_steps import define, echo

STEPS = {
    "total": echo(),
    "small": echo("total"),
    "large": echo("total"),
    "review": {"run": "approval", "needs": ["large"]},
    "deploy": echo("review"),
    "announce": echo("review"),
}


@pytest.mark.parametrize("needs", ["small review", "small deploy", "total review"])
def test_join_around_an_approval_is_reported(needs: str) -> None:
    (warning,) = describe_unguarded_joins(define(**STEPS, pay=echo(*needs.split(), when="always")))

    assert all(part in warning for part in ("'pay'", "'review'", "`if: any`"))
    for condition in ("success", "any", "failure"):
        assert not list(describe_unguarded_joins(define(**STEPS, pay=echo(*needs.split(), when=condition))))


@pytest.mark.parametrize(
    "needs", ["deploy", "review", "total deploy", "total review deploy", "deploy announce", "small large"]
)
def test_clean_up_is_not_reported(needs: str) -> None:
    assert not list(describe_unguarded_joins(define(**STEPS, unlock=echo(*needs.split(), when="always"))))
