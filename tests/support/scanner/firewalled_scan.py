"""A program that scans a host behind nftables rules and prints the result. Run it in a network namespace."""

import asyncio
import json
import subprocess
import sys
from contextlib import suppress
from functools import partial

from runlane.scanning.probes import portprobe
from tests.support.scanner.probe_servers import run_job

ADDRESS = "127.24.0.1"
OPEN_PORTS = [22, 80, 95, 110, 119, 120]
MUTE_PORT = 60_000


async def _serve(greeting: bytes, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    writer.write(greeting)
    with suppress(ConnectionError):
        await reader.read()
    writer.close()


async def _scan(ports: str) -> str:
    for port in OPEN_PORTS:
        await asyncio.start_server(partial(_serve, b"SSH-2.0-x\r\n"), ADDRESS, port)
    await asyncio.start_server(partial(_serve, b""), ADDRESS, MUTE_PORT, backlog=1_000)
    records, result = await run_job(portprobe.run_job, {"host": ADDRESS, "ports": ports}, timeout_s=300)
    return json.dumps({"open": [record["port"] for record in records], **result.as_json()})


if __name__ == "__main__":
    ip, nft, chain, port_list = sys.argv[1:]
    subprocess.run([ip, "link", "set", "lo", "up"], check=True)
    subprocess.run([nft, f"table ip test {{ chain rules {{ {chain}; }}; }}"], check=True)
    sys.stdout.write(asyncio.run(_scan(port_list)))
