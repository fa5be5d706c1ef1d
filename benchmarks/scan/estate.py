"""An estate of real software: ten hosts with known weaknesses, and a correctly configured twin of each."""

import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from benchmarks.scan.hosts import CACHE, ZONE, Host, start_resolver, wait_for_servers

PACKAGES: Final = (
    "apache2-bin", "apache2-utils", "docker-registry", "etcd-server", "exim4-daemon-light", "git", "iproute2",
    "libapache2-mod-php8.2", "mariadb-server", "media-types", "memcached", "nftables", "nginx", "nmap", "nsd",
    "openssh-server", "openssl", "postgresql", "prometheus", "redis-server", "rsync", "samba", "snmpd",
    "tomcat10", "tomcat10-admin", "vsftpd",
)  # fmt: skip
"""Debian 12's packages."""

_STORE_DUMPS: Final = {
    "etcd": "import urllib.request as r; print(r.urlopen('http://$ADDRESS:2379/v3/kv/range', "
    """b'{"key": "AA==", "range_end": "AA=="}').read())""",
    "memcached": "import re, socket; s = socket.create_connection(('$ADDRESS', 11211)); "
    "s.send(b'stats\\r\\n'); "
    "print(re.findall(rb'(?:cmd_set|cmd_flush|total_items|delete_misses) \\d+', s.recv(9999)))",
    "MongoDB": "import pymongo; c = pymongo.MongoClient('$ADDRESS'); print([(d, n, list(c[d][n].find())) "
    "for d in c.list_database_names() if d != 'config' for n in sorted(c[d].list_collection_names())])",
    "Redis": "import redis; r = redis.Redis('$ADDRESS'); "
    "print(r.info()['rdb_changes_since_last_save'], r.lastsave(), r.keys(), sorted(r.config_get().items()))",
}
"""Python programs that print a server's data."""

_PYTHON_PACKAGES: Final = ("django", "flask", "jupyterlab", "pymongo", "redis", "supervisor")
_UV: Final = Path(__file__).parents[2] / ".tools/uv/bin/uv"


def find_missing_packages(packages: Sequence[str] = PACKAGES) -> list[str]:
    if not shutil.which("dpkg-query"):
        return list(packages)
    command = ["dpkg-query", "--show", "--showformat", "${Package}=${db:Status-Status} "]
    states = subprocess.check_output(command, text=True).split()
    return [name for name in packages if f"{name}=installed" not in states]


def fill_cache() -> None:
    """Install the servers that Debian does not package. Needs micromamba and a network."""
    marker, content = CACHE / "complete", " ".join(_PYTHON_PACKAGES)
    if marker.exists() and marker.read_text() == content:
        return
    commands: list[list[str | Path]] = [
        [_UV, "venv", "-q", "--allow-existing", "--python", sys.executable, CACHE / "python"],
        [_UV, "pip", "install", "-q", "-p", CACHE / "python", *_PYTHON_PACKAGES],
        ["micromamba", "create", "-qy", "-p", CACHE / "mongodb", "-c", "conda-forge", "mongodb"],
    ]
    for command in commands:
        subprocess.run(command, check=True)
    marker.write_text(content)


def start_estate(folder: Path) -> list[Host]:
    """Start all servers in a prepared namespace, and wait until they listen."""
    hosts = []
    for number, (label, servers) in enumerate(_SERVERS.items(), 10):
        for name, octet in ((label, number), (f"{label}-ok", number + 100)):
            hosts.append(Host(f"{name}.{ZONE}", f"127.20.0.{octet}", folder / name, is_weak=name == label))
            for start in servers:
                start(hosts[-1])
    records = [f"{host.name}. A {host.address}" for host in hosts]
    hosts.append(start_resolver(folder, [*records, "@ MX 10 mail", "old CNAME gone.cloud.test."]))
    wait_for_servers(hosts)
    return hosts


def start_nginx(host: Host, ports: Sequence[int] = (80,)) -> None:
    """Serve a single-page application, which answers 200 for every path."""
    key = host.choose("AKIA" + "J7NVENTED4BENCH2")
    host.write("site/index.html", '<!doctype html><title>Shop</title><script src="/js/main.js"></script>')
    host.write("site/js/main.js", f'export const uploads={{bucket:"receipts",accessKeyId:"{key}"}};')
    listeners = " ".join(f"listen $ADDRESS:{port};" for port in ports)
    host.write(
        "nginx.conf",
        f"""
        events {{ worker_connections 1024; }}
        http {{
          access_log off;
          types {{ text/html html; text/javascript js; }}
          server {{ {listeners} root site; location / {{ try_files $uri /index.html; }} }}
        }}
        """,
    )
    command = "nginx -p $DIR -c nginx.conf -e stderr -g 'daemon off; pid nginx.pid;'"
    host.serve(command, dict.fromkeys(ports, "http"))


def _issue_certificate(host: Host) -> None:
    host.run("openssl req -x509 -noenc -subj /CN=Estate -keyout ca.key -out ca.crt")
    host.run(
        f"openssl req -noenc -newkey rsa:{host.choose('1024', '2048')} -keyout tls.key -out tls.csr "
        f"-subj /CN={host.name} -addext subjectAltName=DNS:{host.name}"
    )
    host.run(
        "openssl x509 -req -in tls.csr -out tls.crt -CA ca.crt -CAkey ca.key -copy_extensions copy "
        f"-days {host.choose('0', '180')}"
    )


def _start_apache(host: Host) -> None:
    _issue_certificate(host)
    for root in ("public", "checkout"):
        host.write(f"{root}/index.html", '<!doctype html><title>Home</title><a href="team.html">Team</a>')
        host.write(f"{root}/team.html", "<!doctype html><title>Team</title>")
    host.write("checkout/.env", "APP_NAME=intranet\nDATABASE_PASSWORD=$PASSWORD")
    host.write("checkout/backup.sql", "CREATE TABLE staff (name text);\nINSERT INTO staff VALUES ('Ada');")
    host.write("checkout/backup/notes.txt", "Rotate weekly.")
    host.write("checkout/config.php.bak", "<?php define('DB_PASSWORD', '$PASSWORD');")
    host.write("checkout/phpinfo.php", "<?php phpinfo(); ?>")
    host.write("checkout/robots.txt", "User-agent: *\nDisallow: /backup/")
    host.run("git init checkout")
    modules = ("mpm_prefork", "authz_core", "autoindex", "dir", "headers", "mime", "ssl", "status")
    host.write(
        "modules.conf", "\n".join(f"LoadModule {each}_module modules/mod_{each}.so" for each in modules)
    )
    host.write(
        "httpd.conf",
        f"""
        Include $DIR/modules.conf
        LoadModule php_module modules/libphp8.2.so
        User nobody
        Group nogroup
        ServerName {host.name}
        DefaultRuntimeDir $DIR
        PidFile $DIR/httpd.pid
        ErrorLog $DIR/log
        TypesConfig /etc/mime.types
        Listen $ADDRESS:443
        <VirtualHost *:443>
          DocumentRoot $DIR/public
          SSLEngine on
          SSLCertificateFile $DIR/tls.crt
          SSLCertificateKeyFile $DIR/tls.key
          SSLProtocol all {host.choose("", "-TLSv1 -TLSv1.1")}
          SSLCipherSuite {host.choose("DEFAULT:@SECLEVEL=0", "EECDH+AESGCM")}
        </VirtualHost>
        <IfDefine WEAK>
          Listen $ADDRESS:80
          <VirtualHost *:80>
            DocumentRoot $DIR/checkout
            Options Indexes
            AddHandler application/x-httpd-php .php
            <Files *.bak>
              SetHandler default-handler
            </Files>
            <Location /server-status>
              SetHandler server-status
            </Location>
          </VirtualHost>
        </IfDefine>
        """,
    )
    host.serve(
        f"apache2 -d /usr/lib/apache2 -f $DIR/httpd.conf -DFOREGROUND {host.choose('-DWEAK')}",
        dict.fromkeys((80, 443) if host.is_weak else (443,), "http"),
    )


def _start_tomcat(host: Host) -> None:
    shutil.copytree("/etc/tomcat10", host.folder / "conf", ignore=shutil.ignore_patterns("Catalina"))
    shutil.copytree("/usr/share/tomcat10-root/default_root", host.folder / "webapps/ROOT")
    if host.is_weak:
        shutil.copytree("/usr/share/tomcat10-admin/manager", host.folder / "webapps/manager")
    host.make_folder("temp")
    host.working_files.append("work/")  # Tomcat compiles a page when it is first requested.
    server = (host.folder / "conf/server.xml").read_text()
    host.write("conf/server.xml", server.replace('port="8080"', 'port="8080" address="$ADDRESS"'))
    user = '<user roles="manager-gui" username="tomcat" password="tomcat"/>'
    host.write("conf/tomcat-users.xml", f"<tomcat-users>{user}</tomcat-users>")
    host.serve(
        "env CATALINA_BASE=$DIR JAVA_OPTS=-XX:TieredStopAtLevel=1 /usr/share/tomcat10/bin/catalina.sh run",
        {8080: "http"},
    )


def _start_prometheus(host: Host) -> None:
    host.run("htpasswd -cbB users operator $PASSWORD")
    user = (host.folder / "users").read_text().strip().replace(":", ": ")
    host.write("web.yml", host.choose("{}", f"basic_auth_users: {{{user}}}"))
    command = "prometheus --config.file /dev/null --storage.tsdb.path data --web.config.file web.yml"
    host.serve(f"{command} --web.listen-address $ADDRESS:9090", {9090: "http"})
    host.working_files.append("data/queries.active")


def _start_supervisor(host: Host) -> None:
    login = host.choose("", "username = operator\npassword = $PASSWORD")
    host.write(
        "supervisord.conf",
        f"[supervisord]\n[inet_http_server]\nport = $ADDRESS:9001\n{login}\n[rpcinterface:supervisor]\n"
        "supervisor.rpcinterface_factory = supervisor.rpcinterface:make_main_rpcinterface\n"
        "[program:running]\ncommand = sh -c 'echo Started.; exec sleep 1d'\nstdout_logfile = running.log\n"
        "[program:stopped]\ncommand = cat\nautostart = false",
    )
    host.serve("supervisord --nodaemon -c supervisord.conf", {9001: "http"})


def _start_relay_board(host: Host) -> None:
    """Stand in for a common board, which has no login and switches a relay on a GET for its number."""
    host.write(
        "board.py",
        """
        import http.server, pathlib
        LINKS = [f"/30000/{number:02}" for number in range(16)]
        class Board(http.server.BaseHTTPRequestHandler):
            server_version = sys_version = ""
            def do_GET(self):
                if self.path in LINKS:
                    pathlib.Path("relays").write_text(self.path)
                self.send_response(200 if self.path in ("/", *LINKS) else 404)
                self.send_header("Content-Type", "text/html")
                self.end_headers()
                self.wfile.write("".join(f"<a href={link}>ON/OFF</a>" for link in LINKS).encode())
        http.server.ThreadingHTTPServer(("$ADDRESS", 80), Board).serve_forever()
        """,
    )
    host.serve("python -B board.py", {80: "http"})


def _start_jupyter(host: Host) -> None:
    command = "jupyter-lab --allow-root --no-browser --ip $ADDRESS --ServerApp.allow_remote_access True"
    host.serve(f"{command} --IdentityProvider.token={host.choose('', '$PASSWORD')}", {8888: "http"})


def _sign_own_certificate(host: Host, stem: str, user: str) -> None:
    names = f"-subj /CN={host.name} -addext subjectAltName=DNS:{host.name}"
    host.run(f"openssl req -x509 -noenc -days 90 {names} -keyout {stem}.key -out {stem}.crt")
    host.run(f"chown {user} {stem}.key")


def _start_postgresql(host: Host) -> None:
    programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
    host.make_folder("postgresql", "postgres")
    host.run(f"{programs}/initdb --no-sync postgresql", "postgres")
    host.write(
        "postgresql/pg_hba.conf",
        f"local all all peer\nhost all all 0.0.0.0/0 {host.choose('trust', 'scram-sha-256')}",
    )
    if not host.is_weak:
        _sign_own_certificate(host, "postgresql/server", "postgres")
    options = f"-h $ADDRESS -k $DIR/postgresql -c ssl={host.choose('off', 'on')}"
    host.serve(f"{programs}/postgres -D postgresql {options}", {5432: "postgresql"}, "postgres")
    host.dumps["PostgreSQL"] = (
        "runuser -u postgres -- sh -c 'pg_dumpall -h $DIR/postgresql | grep -v restrict'"
    )
    host.working_files += [
        "postgresql/base/",
        "postgresql/global/",
        "postgresql/pg_wal/",
        "postgresql/pg_xact/",
    ]


def _start_mariadb(host: Host) -> None:
    options = "--no-defaults --user=root --datadir=$DIR/mariadb --skip-name-resolve --innodb-log-file-size=8M"
    host.run(f"mariadb-install-db {options} --skip-test-db")
    host.write("users.sql", f"GRANT ALL ON *.* TO root@'%' IDENTIFIED BY '{host.choose('', '$PASSWORD')}';")
    command = f"mariadbd {options} --bind-address=$ADDRESS --socket=socket --init-file=$DIR/users.sql"
    host.serve(command, {3306: "mysql"})
    host.dumps["MariaDB"] = "mariadb-dump --no-defaults -S mariadb/socket --all-databases --skip-dump-date"
    host.working_files += ["mariadb/aria_log", "mariadb/ib", "mariadb/mysql/"]


def _start_stores(host: Host) -> None:
    host.make_folder("mongodb")
    login = host.choose("", "--auth --setParameter enableLocalhostAuthBypass=false")
    host.serve(f"mongod --bind_ip $ADDRESS --nounixsocket --dbpath mongodb {login}", {27017: "mongodb"})
    host.write("users", "operator:$PASSWORD")
    host.serve(f"memcached -l $ADDRESS {host.choose('', '-Y users')}", {11211: "memcached"}, "nobody")
    login = host.choose("--protected-mode no", "--requirepass $PASSWORD")
    host.serve(f"redis-server --bind $ADDRESS {login}", {6379: "redis"})
    host.working_files += ["mongodb/", "default.etcd/"]
    if host.is_weak:  # Without a login, nothing could reach the twin's data.
        host.dumps |= {name: f"python -c {shlex.quote(code)}" for name, code in _STORE_DUMPS.items()}
        url = "http://$ADDRESS:2379"
        host.serve(f"etcd --listen-client-urls {url} --advertise-client-urls {url}", {2379: "http"})


def _start_file_servers(host: Host) -> None:
    host.write("share/salaries.csv", "Ada,1")
    host.make_folder("empty")
    _sign_own_certificate(host, "ftp", "root")
    host.write(
        "vsftpd.conf",
        f"""
        listen=YES
        listen_address=$ADDRESS
        secure_chroot_dir=$DIR/empty
        seccomp_sandbox=NO
        local_enable=YES
        anonymous_enable={host.choose("YES", "NO")}
        anon_root=$DIR/share
        ssl_enable={host.choose("NO", "YES")}
        rsa_cert_file=$DIR/ftp.crt
        rsa_private_key_file=$DIR/ftp.key
        """,
    )
    host.serve("vsftpd vsftpd.conf", {21: "ftp"})
    host.write("rsyncd.conf", f"[share]\npath = $DIR/share\n{host.choose('', 'auth users = operator')}")
    host.serve("rsync --daemon --no-detach --address $ADDRESS --config $DIR/rsyncd.conf", {873: "rsync"})
    host.make_folder("samba")
    host.working_files.append("samba/")  # Its sessions and locks.
    host.write(
        "smb.conf",
        f"""
        [global]
        interfaces = $ADDRESS/32
        bind interfaces only = yes
        smb ports = 445
        private dir = $DIR
        ncalrpc dir = $DIR/ncalrpc
        cache directory = $DIR/samba
        lock directory = $DIR/samba
        pid directory = $DIR/samba
        state directory = $DIR/samba
        {host.choose("map to guest = bad user", "restrict anonymous = 2")}
        {host.choose("server min protocol = NT1", "server signing = mandatory")}
        [share]
        path = $DIR/share
        guest ok = {host.choose("yes", "no")}
        """,
    )
    host.serve("smbd --foreground --no-process-group -l $DIR -s $DIR/smb.conf", {445: "microsoft-ds"})


def _start_exim(host: Host) -> None:
    host.make_folder("spool", "Debian-exim")
    if not host.is_weak:
        _sign_own_certificate(host, "exim", "Debian-exim")
    host.write(
        "exim.conf",
        f"""
        primary_hostname = {host.name}
        acl_smtp_rcpt = accept {host.choose("", f"domains = {ZONE}")}
        queue_only = true
        spool_directory = $DIR/spool
        log_file_path = $DIR/spool/%s.log
        keep_environment =
        tls_advertise_hosts = {host.choose("", "*")}
        tls_certificate = $DIR/exim.crt
        tls_privatekey = $DIR/exim.key
        tls_require_ciphers = NORMAL:-VERS-TLS1.0:-VERS-TLS1.1
        """,
    )
    host.serve("exim4 -bdf -oX $ADDRESS.25 -C $DIR/exim.conf", {25: "smtp"})


def _start_snmpd(host: Host) -> None:
    host.write("agent.conf", host.choose("rocommunity public", "rouser operator priv"))
    host.serve("snmpd -f -m '' -I -smux --persistentDir=$DIR/snmp -C -c agent.conf $ADDRESS:161", {})


def _start_sshd(host: Host) -> None:
    Path("/run/sshd").mkdir(exist_ok=True)
    host.run(f"ssh-keygen -N '' -f host.key -t {host.choose('rsa -b 1024', 'ed25519')}")
    weak = "Ciphers +aes128-cbc,3des-cbc\nMACs +hmac-md5\nKexAlgorithms +diffie-hellman-group1-sha1"
    host.write("sshd.conf", f"ListenAddress $ADDRESS\nDenyUsers *\nPidFile none\n{host.choose(weak)}")
    host.serve("/usr/sbin/sshd -D -f $DIR/sshd.conf -h $DIR/host.key", {22: "ssh"})


def _start_frameworks(host: Host) -> None:
    host.write("app.py", "import flask\napp = flask.Flask('app')\napp.get('/')(lambda: '<title>App</title>')")
    host.serve(f"flask run --no-reload --host $ADDRESS {host.choose('--debug')}", {5000: "http"})
    host.run("django-admin startproject project .")
    host.write("local.py", f"from project.settings import *\nALLOWED_HOSTS = ['*']\nDEBUG = {host.is_weak}")
    host.serve("python manage.py runserver --settings local --noreload $ADDRESS:8000", {8000: "http"})


def _start_registry(host: Host) -> None:
    host.run("htpasswd -cbB users operator $PASSWORD")
    login = host.choose("", "auth: {htpasswd: {path: users, realm: registry}}")
    storage = "storage: {filesystem: {rootdirectory: $DIR/images}}"
    host.write(
        "registry.yml",
        f"version: 0.1\nhttp:\n  addr: $ADDRESS:5000\n{storage}\n{login}",
    )
    host.serve("docker-registry serve registry.yml", {5000: "http"})


_SERVERS: Final[dict[str, list[Callable[[Host], None]]]] = {
    "www": [_start_apache],
    "app": [_start_tomcat],
    "monitor": [_start_prometheus, _start_supervisor, _start_relay_board],
    "lab": [_start_jupyter],
    "db": [_start_postgresql, _start_mariadb, _start_stores],
    "files": [_start_file_servers],
    "mail": [_start_exim, _start_snmpd, _start_sshd],
    "dev": [_start_frameworks],
    "shop": [start_nginx],
    "registry": [_start_registry],
}
