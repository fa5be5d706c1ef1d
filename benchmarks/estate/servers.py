"""Serves a planned estate with NSD, nginx and nftables, in a prepared network namespace."""

import gzip
import random
import signal
import socket
import time
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from benchmarks.estate.plan import NEW_PORT, SCRIPT, Change, Site, Weakness
from benchmarks.scan.hosts import NETWORK, RESOLVER, ZONE, Host, start_resolver, wait_for_servers, write_zone

PACKAGES: Final = ("iproute2", "libnginx-mod-http-lua", "nftables", "nginx", "nsd", "openssl")
"""Debian 12's packages."""

_PAGES: Final = (
    "/", "/team/", "/legal.html", "/shop/", "/shop/new.html", "/shop/sale.html", "/blog/", "/blog/a.html",
)  # fmt: skip
_FIREWALL: Final = f"""
table ip estate {{
  set open {{ type ipv4_addr . inet_service; }}
  set filtered {{ type ipv4_addr; }}
  chain input {{
    type filter hook input priority filter
    ip daddr != {NETWORK} accept
    ip daddr {RESOLVER} th dport 53 accept
    ip daddr . tcp dport @open accept
    ip daddr @filtered drop
    meta l4proto tcp reject with tcp reset
  }}
}}
"""
_NGINX: Final = f"""
load_module /usr/lib/nginx/modules/ndk_http_module.so;
load_module /usr/lib/nginx/modules/ngx_http_lua_module.so;
daemon off;
pid nginx.pid;
user root;
worker_rlimit_nofile 16384;
worker_priority -20;
events {{ worker_connections 8192; multi_accept on; }}
http {{
  types {{ text/html html; text/css css; text/javascript js; text/xml xml; }}
  log_format tabs '$msec\\t$server_addr\\t$server_port\\t$host\\t$request_method\\t$request_uri\\t$status';
  access_log requests.log tabs;
  log_not_found off;
  server_tokens off;
  gzip_static always;
  gunzip on;
  map_hash_max_size 262144;
  map_hash_bucket_size 256;
  map $host $delay_s {{ default 0.055; include delays.map; }}
  map $host:$server_port $redirects {{ include redirects.map; }}
  map $host $has_headers {{ include headers.map; }}
  map $server_port $site {{ default $host; {NEW_PORT} $host-{NEW_PORT}; }}
  server {{
    listen 80 backlog=4096;
    listen 443 ssl backlog=4096;
    listen {NEW_PORT};
    ssl_certificate tls.crt;
    ssl_certificate_key tls.key;
    ssl_protocols TLSv1.2 TLSv1.3;
    root sites/$site;
    location / {{
      rewrite ^(.*/)$ $1index.html break;
      rewrite_by_lua_block {{
        ngx.sleep(tonumber(ngx.var.delay_s))
        if ngx.var.has_headers == "1" then
          ngx.header.content_security_policy = "default-src 'self'"
          ngx.header.referrer_policy = "same-origin"
          ngx.header.strict_transport_security = "max-age=31536000"
          ngx.header.x_content_type_options = "nosniff"
          ngx.header.x_frame_options = "DENY"
        end
        if ngx.var.redirects == "1" then
          return ngx.redirect("https://" .. ngx.var.host .. ngx.var.request_uri, 301)
        end
        if ngx.var.uri:find("%.gz$") then return ngx.exit(404) end
      }}
    }}
  }}
}}
"""


@dataclass(frozen=True, slots=True)
class Request:
    """A line of nginx's log. `ended_at` is in seconds since the epoch."""

    ended_at: float
    address: str
    port: int
    host: str
    method: str
    path: str
    status: str


class Estate:
    """The running servers. nginx knows the changes' sites from the start, but DNS and the firewall do not."""

    def __init__(self, folder: Path, sites: Sequence[Site], changes: Sequence[Change]) -> None:
        self.sites = list(sites)
        self._web = web = Host("nginx", "127.20.0.80", folder / "nginx")
        self._content = _Content()
        self.log = web.folder / "requests.log"
        for site in sites:
            self._write_site(site, site.weakness)
        planned = [*sites, *(change.site for change in changes if change.kind == "host")]
        for name, entries in {
            "delays": [f"{site.name} {site.delay_s};" for site in planned],
            "redirects": [f"{site.name}:80 1;" for site in planned if site.redirects_to_https],
            "headers": [f"{site.name} 1;" for site in planned if site.has_security_headers],
        }.items():
            web.write(f"{name}.map", "\n".join(entries))
        request = "openssl req -x509 -noenc -days 300 -newkey ec -pkeyopt ec_paramgen_curve:P-256"
        web.run(f"{request} -subj /CN=Estate -keyout ca.key -out ca.crt")
        web.run(
            f"{request} -subj /CN=*.{ZONE} -keyout tls.key -out tls.crt -CA ca.crt -CAkey ca.key "
            f"-addext subjectAltName=DNS:*.{ZONE} -addext basicConstraints=CA:FALSE"
        )
        web.write("nginx.conf", _NGINX)
        web.serve("nginx -p $DIR -c nginx.conf -e stderr", {})
        # Real sites do not compete with their scanner for the CPU. Linux may share it by session: sched(7).
        with suppress(OSError):
            Path(f"/proc/{web.servers[0].pid}/autogroup").write_text("-20")
        self._run_nft([_FIREWALL])
        self._open_ports(sites)
        self._resolver = start_resolver(folder, self._list_records())
        wait_for_servers([self._resolver])
        self._wait_for(sites[0])

    @property
    def pids(self) -> list[int]:
        return [server.pid for server in (*self._web.servers, *self._resolver.servers)]

    def apply(self, change: Change) -> None:
        """Make a change, and wait until a scanner can see it."""
        site, weakness = change.site, change.weakness
        if change.kind == "port":
            self._write_site(site, weakness, is_new_port=True)
            self._run_nft([f"add element ip estate open {{ {site.address} . {NEW_PORT} }}"])
            return
        self._write_site(site, weakness)
        if change.kind == "host":
            self.sites.append(site)
            self._open_ports([site])
            write_zone(self._resolver, self._list_records(), serial=len(self.sites))
            self._resolver.servers[0].send_signal(signal.SIGHUP)
            self._wait_for(site)

    def read_requests(self, offset: int) -> list[Request]:
        """Return the requests that were logged after `offset` bytes."""
        with self.log.open("rb") as log:
            log.seek(offset)
            lines = (line.decode().rstrip("\n").split("\t") for line in log if line.endswith(b"\n"))
            return [Request(float(at), address, int(port), *rest) for at, address, port, *rest in lines]

    def _list_records(self) -> list[str]:
        return [f"{site.name}. A {site.address}" for site in self.sites]

    def _open_ports(self, sites: Sequence[Site]) -> None:
        elements = {f"open {{ {site.address} . {port} }}" for site in sites for port in site.ports}
        elements |= {f"filtered {{ {site.address} }}" for site in sites if site.is_filtered}
        self._run_nft(f"add element ip estate {element}" for element in elements)

    def _run_nft(self, commands: Iterable[str]) -> None:
        self._web.write("commands.nft", "\n".join(commands))
        self._web.run("nft -f commands.nft")

    def _wait_for(self, site: Site) -> None:
        for _ in range(300):
            with suppress(OSError), socket.create_connection((site.name, 80), timeout=1):
                return
            time.sleep(0.2)
        raise RuntimeError(f"{site.name} is not served:\n{self._web.read_log()}{self._resolver.read_log()}")

    def _write_site(self, site: Site, weakness: Weakness | None, *, is_new_port: bool = False) -> None:
        origin = f"{'https' if site.redirects_to_https else 'http'}://{site.name}"
        root = self._web.folder / "sites" / site.name
        if is_new_port:
            origin, root = f"http://{site.name}:{NEW_PORT}", root.with_name(f"{site.name}-{NEW_PORT}")
        for path, body in self._content.build_files(origin, weakness).items():
            file = root / f"{path[1:]}.gz"
            if not file.exists():  # A new modification time would make an unchanged site look changed.
                file.parent.mkdir(parents=True, exist_ok=True)
                file.write_bytes(body)


class _Content:
    """Builds sites of eight 20 KB pages and a 250 KB script. No two sites have the same page or script."""

    def __init__(self) -> None:
        rng = random.Random(0)  # noqa: S311
        vocabulary = ["".join(rng.choices("aeioubcdlmnprst", k=rng.randint(3, 9))) for _ in range(1_500)]

        def words(count: int) -> str:
            return " ".join(rng.choices(vocabulary, k=count))

        menu = "".join(f'<li class="menu-entry"><a href="{path}">{words(2)}</a></li>' for path in _PAGES)
        self._bodies = {
            path: f"<nav><ul>{menu}</ul></nav>"
            + "".join(
                f'<div class="teaser" id="teaser-{n}"><h2>{words(3)}</h2><p>{words(25)}</p>'
                f'<span class="label" data-rank="{n}">{words(2)}</span></div>\n'
                for n in range(64)
            )
            + f"<footer><ul>{menu}</ul></footer>"
            for path in _PAGES
        }
        script = "".join(
            f'function {words(1)}{n}(a,b){{return a.{words(1)}?b.{words(1)}("{words(4)}",{n}):null}}'
            for n in range(3_000)
        )
        # Only the end of the script differs between sites, so the rest is compressed once.
        self._compressor = zlib.compressobj(wbits=31)
        self._script_start = self._compressor.compress(script.encode())

    def build_files(self, origin: str, weakness: Weakness | None) -> dict[str, bytes]:
        """Return a site's gzipped files by path."""
        head = f'<link rel="stylesheet" href="/static/site.css"><script src="{SCRIPT}"></script>'
        texts = {
            f"{path}index.html" if path.endswith("/") else path: (
                f"<!doctype html><html><head><title>{origin}{path}</title>{head}</head><body>{body}"
            )
            for path, body in self._bodies.items()
        }
        locations = "".join(f"<url><loc>{origin}{path}</loc></url>" for path in _PAGES)
        texts |= {
            "/sitemap.xml": f"<urlset>{locations}</urlset>",
            "/robots.txt": "User-agent: *\nDisallow:\n",
            "/static/site.css": "nav{display:flex}",
            SCRIPT: f'\nvar origin="{origin}";\n',
        }
        if weakness:
            texts[weakness.path] = texts.get(weakness.path, "") + weakness.text
        compressor = self._compressor.copy()
        script = self._script_start + compressor.compress(texts.pop(SCRIPT).encode()) + compressor.flush()
        return {SCRIPT: script} | {path: gzip.compress(text.encode(), 1) for path, text in texts.items()}
