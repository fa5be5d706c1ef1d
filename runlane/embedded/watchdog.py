"""A process that stops a local installation if its supervisor is killed.

It imports the shutdown code only when that happens, so it normally costs almost no time or memory.
"""

import sys
from pathlib import Path

if __name__ == "__main__" and not sys.stdin.buffer.readline():  # EOF means that the supervisor died.
    import asyncio

    from runlane.embedded.shutdown import down

    asyncio.run(down(Path(sys.argv[1])))
