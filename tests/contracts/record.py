"""The recorder of the payload baseline for the compatibility test. Run it with `./dev record-events`.

It refuses to record a breaking change unless `EVENT_SCHEMA_VERSION` has been increased.
"""

import json
import sys
from pathlib import Path

from runlane.bridge.events.catalog import LEAVES
from runlane.bridge.events.payloads.base import EVENT_SCHEMA_VERSION
from tests.support.event_compatibility import PayloadShapes, breaking_changes, get_shapes

BASELINE = Path(__file__).parent / f"events-v{EVENT_SCHEMA_VERSION}.json"


def load_baseline() -> PayloadShapes:
    shapes: PayloadShapes = json.loads(BASELINE.read_text())
    return shapes


def main() -> int:
    shapes = get_shapes(LEAVES.values())
    broken = breaking_changes(load_baseline(), shapes) if BASELINE.exists() else []
    if broken:
        sys.stderr.write(
            "\n".join(("Increase EVENT_SCHEMA_VERSION for these breaking changes:", *broken, ""))
        )
        return 1
    BASELINE.write_text(json.dumps(shapes, indent=1, sort_keys=True) + "\n")
    return 0


if __name__ == "__main__":
    sys.exit(main())
