"""An application can stay on the oldest Python that the SDK supports, while Runlane runs on a newer one."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.e2e.versions import find_oldest_python, install_packages, run_up
from tests.support.paths import ROOT

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

APPLICATION = """
import sys
from decimal import Decimal
from pathlib import Path
from typing import Optional

from pydantic import BaseModel
from runlane_sdk import Workflow

class Order(BaseModel):
    total: Decimal
    note: Optional[str] = None

checkout = Workflow("checkout", Order)

@checkout.step
async def double(total: Decimal) -> Decimal:
    return total * 2

@checkout.step
def report(double: Decimal) -> None:
    Path("report").write_text(f"{double!r} on {sys.version_info.major}.{sys.version_info.minor}")
"""


@pytest.fixture(scope="module")
def project(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder whose `.venv` has the SDK and the examples' dependencies, but not the server."""
    folder = tmp_path_factory.mktemp("project")
    sdk = f"runlane-sdk[testing,sqlalchemy] @ {(ROOT / 'sdk').as_uri()}"
    install_packages(folder / ".venv", find_oldest_python(), "--refresh-package=runlane-sdk", sdk, "fastapi")
    return folder


@pytest.mark.ci
@pytest.mark.parametrize("example", sorted({path.parent.name for path in ROOT.glob("examples/*/test_*.py")}))
def test_example_passes_its_own_tests(project: Path, tmp_path: Path, example: str) -> None:
    folder = shutil.copytree(ROOT / "examples" / example, tmp_path / example)

    done = subprocess.run([project / ".venv/bin/pytest"], cwd=folder, capture_output=True, text=True)

    assert done.returncode == 0, done.stdout + done.stderr


async def test_worker_runs_the_application_with_its_own_python(project: Path, tmp_path: Path) -> None:
    (project / "shop.py").write_text(APPLICATION)
    settings = {"RUNLANE_WORK_APP_DIR": str(project), "RUNLANE_WORK_APPS": "shop"}

    async with run_up(tmp_path / "state", sys.executable, **settings) as runlane:
        await runlane.wait_for_run(await runlane.start("checkout", input={"total": "1.50"}), "completed")

    assert (project / "report").read_text() == "Decimal('3.00') on 3.11"
