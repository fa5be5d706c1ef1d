"""Stand-ins for the ProjectDiscovery programs, selected by the name under which this script runs.

They make real connections. Their flags, output and defaults follow the source of nuclei 3.10, httpx 1.8,
dnsx 1.2 and subfinder 2.11, including the behavior that adapters must compensate for.
"""

import json
import re
import socket
import sys
from collections import Counter
from contextlib import suppress
from itertools import product
from pathlib import Path
from typing import Any
from urllib.parse import urljoin, urlsplit

VERSION_LINES = {
    "subfinder": "Current Version: v9.8.7",
    "dnsx": "Current Version: 9.8.7",
    "httpx": "Current Version: v9.8.7",
    "nuclei": "Nuclei Engine Version: v9.8.7",
}
IMAGE_DATA = {"uses_home": True, "templates": [{"id": "from-the-image", "type": "http", "path": "/"}]}
"""The data in the scanner image, which copies only the program."""


def install(folder: Path, **data: object) -> dict[str, str]:
    """Write the programs and return their paths. `templates` is for nuclei, and `labels` for subfinder."""
    folder.mkdir(exist_ok=True)
    (folder / "data.json").write_text(json.dumps(data))
    write_template(folder / "templates")
    for name in VERSION_LINES:
        (folder / name).write_text(f"#!{sys.executable}\n{Path(__file__).read_text()}")
        (folder / name).chmod(0o755)
    return {name: str(folder / name) for name in VERSION_LINES}


def write_template(folder: Path) -> None:
    (file := folder / "http/exposures/any.yaml").parent.mkdir(parents=True, exist_ok=True)
    file.touch()


def find_template_folder() -> Path:
    return Path.home() / "nuclei-templates" if load("uses_home") else Path(sys.argv[0]).with_name("templates")


def flag(name: str) -> str:
    return sys.argv[sys.argv.index(name) + 1] if name in sys.argv else ""


def load(name: str) -> Any:
    file = Path(sys.argv[0]).with_name("data.json")
    return (json.loads(file.read_text()) if file.exists() else IMAGE_DATA).get(name, [])


def emit(value: object) -> None:
    sys.stdout.write(f"{json.dumps(value)}\n")


def connect(host: str, port: int) -> socket.socket:
    sock = socket.create_connection(("127.0.0.1", int(flag("-proxy").rpartition(":")[2])))
    sock.sendall(b"\5\1\0")
    sock.recv(2, socket.MSG_WAITALL)
    sock.sendall(b"\5\1\0\3" + bytes([len(host)]) + host.encode() + port.to_bytes(2))
    if code := sock.recv(10, socket.MSG_WAITALL)[1]:
        raise OSError("connection refused" if code == 5 else "connection not allowed by ruleset")
    return sock


def get(url: str) -> tuple[int, str]:
    parts = urlsplit(url)
    with connect(str(parts.hostname), parts.port or 80) as sock, sock.makefile(newline="") as response:
        sock.sendall(f"GET {parts.path or '/'} HTTP/1.1\r\nHost: {parts.netloc}\r\n\r\n".encode())
        if not (status := response.readline()).startswith("HTTP/"):
            raise OSError("EOF")
        length = dict(line.lower().split(": ", 1) for line in iter(response.readline, "\r\n"))[
            "content-length"
        ]
        return int(status.split()[1]), response.read(int(length))


def read_template(file: Path) -> dict[str, Any]:
    """A custom template stands for one that matches the start page."""
    return {"id": file.stem, "type": "http", "path": "", "tags": [], "in": str(file.parent)}


def load_templates() -> list[dict[str, Any]]:
    templates = list(load("templates")) if find_template_folder().exists() else []
    if paths := flag("-templates"):
        folders = tuple(paths.split(","))
        templates = [each for each in templates if each.get("folder", "http/exposures/").startswith(folders)]
        templates += map(read_template, Path(paths.split(",")[0]).glob("*.yaml"))
    excluded = {*flag("-exclude-tags").split(","), *flag("-exclude-type").split(",")}

    def is_selected(template: dict[str, Any]) -> bool:
        tags = set(template.setdefault("tags", ["exposure"]))
        is_wanted = not flag("-tags") or bool(tags & set(flag("-tags").split(",")))
        return is_wanted and not excluded & {template["type"], *tags}

    return [each for each in templates if is_selected(each) or each.get("in") == flag("-include-templates")]


def nuclei(targets: list[str]) -> None:
    """Exit with 0 after failed requests, which only appear in the error log.

    An HTTP template matches status 200, and its `word` if it has one. The others match any connection.
    """
    statuses, log = Counter[int](), []
    if not (templates := load_templates()):
        sys.exit("[FTL] Could not run nuclei: no templates provided for scan")

    def report(template: dict[str, Any], host: str, where: str) -> None:
        info = {"name": template["id"], "severity": "high", "tags": template["tags"]}
        result = {"template-id": template["id"], "info": info, "type": template["type"], "host": host}
        emit(result | {"matched-at": where})

    def run(template: dict[str, Any], host: str, where: str) -> None:
        if template["type"] == "http":
            status, body = get(where)
            statuses[status] += 1
            if status == 200 and template.get("word", "") in body:
                report(template, host, where)
        elif template["type"] == "dns":
            address, _, port = Path(flag("-resolvers")).read_text().rpartition(":")
            connect(address, int(port)).close()
            report(template, host, where)
        else:
            connect(host, int(where.rpartition(":")[2])).close()
            report(template, host, where)

    for target, template in product(targets, templates):
        parts = urlsplit(target if "://" in target else f"//{target}")
        host, kind = str(parts.hostname), template["type"]
        places = [host if kind == "dns" else f"{host}:{template.get('port', parts.port)}"]
        if kind == "http":
            places = [urljoin(target, path) for path in template.get("paths", [template.get("path")])]
        for where in places:
            try:
                run(template, host, where)
            except OSError as error:
                template_path = f"/t/{template['id']}.yaml"
                log.append({"template": template_path, "type": kind, "input": where, "error": str(error)})
    if flag("-error-log"):
        Path(flag("-error-log")).write_text("".join(f"{json.dumps(line)}\n" for line in log))
    if statuses and "-http-stats" in sys.argv:  # The heading ignores -no-color, -silent and -jsonl.
        rows = "".join(f"  {status}: {count}\n" for status, count in statuses.most_common(6))
        sys.stdout.write(f"\n\x1b[1;34mTop Status Codes:\x1b[0m\n{rows}")


def httpx(target: str) -> None:
    url = target if "://" in target else f"http://{target}"
    with suppress(OSError):
        status, body = get(url)
        title = "".join(re.findall("<title>(.*?)<", body))
        emit({"url": url, "input": target, "status_code": status, "title": title, "failed": False})


def subfinder(domain: str) -> None:
    for label in load("labels"):
        emit({"host": f"{label}.{domain}", "input": domain, "source": "crtsh"})


def dnsx(name: str) -> None:
    """Report names that do not exist too, with the SOA record from the authority section."""
    import dns.message  # It would slow down the other programs.
    import dns.query

    address, _, port = flag("-resolver").rpartition(":")
    response = dns.query.udp(dns.message.make_query(name, "A"), address, port=int(port))
    rows = [row.replace(" ", "\t", 4) for rrset in response.answer for row in rrset.to_text().splitlines()]
    result: dict[str, object] = {"host": name, "status_code": response.rcode().name}
    result["soa"] = [{"name": "test", "ns": "ns.test"}]
    if "-omit-raw" not in sys.argv:
        result["all"] = [*rows, "test.\t60\tIN\tSOA\tns.test. admin.test. 1 2 3 4 5"]
    emit(result)


if __name__ == "__main__":
    program = Path(sys.argv[0]).name
    if "-version" in sys.argv:
        sys.stderr.write(f"[\x1b[34mINF\x1b[0m] {VERSION_LINES[program]}\n")
    elif "-templates-version" in sys.argv:
        place = find_template_folder()
        sys.stderr.write(f"[INF] Public nuclei-templates version: {'v10.0.0' * place.exists()} ({place})\n")
    elif "-update-templates" in sys.argv:
        if load("uses_home"):
            (Path.home() / ".config/nuclei").mkdir(parents=True, exist_ok=True)
        if not load("is_offline"):  # A failed download also exits with 0.
            write_template(find_template_folder())
    elif program == "nuclei":
        nuclei(sys.stdin.read().split())
    else:
        for line in sys.stdin:
            globals()[program](line.strip())
