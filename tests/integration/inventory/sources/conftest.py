import pytest

from runlane.settings import Settings
from tests.support.api_harness import ApiHarness, Caller
from tests.support.sources import SourceHarness


@pytest.fixture
def settings(settings: Settings) -> Settings:
    return settings.model_copy(update={"outbound_allowed_networks": "127.0.0.0/8"})


@pytest.fixture
def sources(api: ApiHarness, caller: Caller) -> SourceHarness:
    return SourceHarness(api, caller)
