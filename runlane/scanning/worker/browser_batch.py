"""Execution of screenshot jobs. The jobs of a batch share one browser."""

from collections.abc import Callable
from dataclasses import replace

from runlane.scanning.tools.adapters import chromium
from runlane.scanning.tools.browser import PATH_VARIABLE
from runlane.scanning.worker.batch import BatchSpec, ProbeBatch
from runlane.scanning.worker.children import ChildSpec
from runlane.scanning.worker.confinement import ResourceLimits
from runlane.scanning.worker.programs import ProgramHost, private_folder


class BrowserBatch(ProbeBatch):
    """A batch of screenshot jobs, with a private folder for the browser's profile."""

    _waits_for_exit = True

    def __init__(self, host: ProgramHost, spec: BatchSpec, on_finished: Callable[[], None]) -> None:
        super().__init__(host.launcher, spec, on_finished)
        self._host = host
        self._folder = ""

    async def run(self) -> None:
        async with private_folder(self._host.folder) as folder:
            self._folder = str(folder)
            await super().run()

    def _child_spec(self) -> ChildSpec:
        spec, max_line_bytes = super()._child_spec(), self._spec.tool.max_line_bytes
        browser = self._host.paths[chromium.PROGRAM.name]
        return replace(
            spec,
            env={"HOME": self._folder, "TMPDIR": self._folder, PATH_VARIABLE: browser},
            cwd=self._folder,
            max_line_bytes=max_line_bytes,
            output_cap_bytes=max(spec.output_cap_bytes, len(self._spec.jobs) * max_line_bytes),
            limits=ResourceLimits(address_space_bytes=None),  # Chromium reserves far more than it uses.
        )
