"""Run the probe in the named module on standard input and output."""

import sys
from importlib import import_module

from runlane.scanning.probes.stream import serve_stream

if __name__ == "__main__":
    tool = import_module(f"{__package__}.{sys.argv[1]}").TOOL
    sys.exit(serve_stream(tool, tool.runner.run_job, cleanup=tool.runner.cleanup))
