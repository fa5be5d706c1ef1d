"""A process that stops a local installation's servers if the process that manages them is killed.

To save time and memory, the shutdown code is imported only when it is needed.
"""

import sys
from pathlib import Path

if __name__ == "__main__" and not sys.stdin.buffer.readline():  # EOF means that the supervisor died.
    import asyncio

    from runlane.local.embedded.shutdown import down

    asyncio.run(down(Path(sys.argv[1])))
