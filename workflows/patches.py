"""The registry of `workflow.patched` ids. Tests check it against the code and the stored histories.

To change a workflow's commands:

1. Keep both code paths behind `workflow.patched`, register the id here and record a history of each path.
2. In the next minor version, delete the old path and its histories, and call `workflow.deprecate_patch`.
   The upgrade to that version refuses the open runs that were started before the patch's version.
3. In the following version, delete the call and the entry.
"""

from collections.abc import Mapping
from typing import Final

PATCHES: Final[Mapping[str, str]] = {}
"""Maps each patch id to `"<version>: <description of the change>"`."""
