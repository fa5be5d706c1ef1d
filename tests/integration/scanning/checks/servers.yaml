# The real servers against which the checks are tested, in addition to those of benchmarks/scan/estate.py.
#
# In `run` and `files`, «A¦B» stands for A on the weak server and for B on its secure twin.
#   needs:  the program or file without which the test is skipped
#   extra:  true if only `make test-checks` installs and runs the server
#   intrusive: true if its checks need that option
#   jars:   the name under which .ci/install-check-servers has installed the Java class path
#   ready:  a command that succeeds once the server has started, if listening is not enough
#   proxy_host: the Host header that a reverse proxy must send the server, if not its address
#   weak:   the checks that must fail on the weak server and pass on the twin
#   exposed: the checks of exposed protocols that must fail, unless `weak` ones do. The address is then public.
#   always: the checks that must fail on both. A server without `weak` has no secure setting, and no twin.

ActiveMQ:
  needs: /usr/share/activemq/bin/activemq.jar
  ports: [61613, 61616]
  weak: [activemq-no-auth, stomp-no-auth]
  run: >-
    java -Dactivemq.home=/usr/share/activemq -Dactivemq.base=$DIR
    -jar /usr/share/activemq/bin/activemq.jar start xbean:file:broker.xml
  files:
    broker.xml: |
      <beans xmlns="http://www.springframework.org/schema/beans"
        xmlns:xsi="http://www.w3.org/2001/XMLSchema-instance" xsi:schemaLocation="
        http://www.springframework.org/schema/beans http://www.springframework.org/schema/beans/spring-beans.xsd
        http://activemq.apache.org/schema/core http://activemq.apache.org/schema/core/activemq-core.xsd">
      <broker xmlns="http://activemq.apache.org/schema/core" persistent="false" useJmx="false">
        «¦<plugins><simpleAuthenticationPlugin/></plugins>»
        <transportConnectors>
          <transportConnector uri="tcp://$ADDRESS:61616"/><transportConnector uri="stomp://$ADDRESS:61613"/>
        </transportConnectors>
      </broker></beans>

Alertmanager:
  needs: prometheus-alertmanager
  ports: [9093]
  weak: [alertmanager-no-auth, go-pprof, metrics-exposed]
  run: >-
    prometheus-alertmanager --config.file=alerts.yml --storage.path=. --cluster.listen-address=
    «¦--web.config.file=web.yml»
  files:
    alerts.yml: "{route: {receiver: nobody}, receivers: [{name: nobody}]}"
    web.yml: &web "basic_auth_users: {ops: $2y$04$aaaaaaaaaaaaaaaaaaaaaOaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa}"

Apache:
  needs: apache2
  ports: [80]
  weak: [apache-server-info]
  run: apache2 -d $DIR -f httpd.conf -DFOREGROUND
  files:
    httpd.conf: |
      LoadModule mpm_event_module /usr/lib/apache2/modules/mod_mpm_event.so
      LoadModule authz_core_module /usr/lib/apache2/modules/mod_authz_core.so
      LoadModule info_module /usr/lib/apache2/modules/mod_info.so
      Listen $ADDRESS:80
      ErrorLog log
      PidFile pid
      User nobody
      Group nogroup
      <Location /server-info>
        SetHandler server-info
        Require all «granted¦denied»
      </Location>

aria2:
  needs: aria2c
  ports: [6800]
  weak: [aria2-no-auth]
  run: aria2c --enable-rpc --rpc-listen-all «¦--rpc-secret=$PASSWORD»

Avahi:
  needs: avahi-daemon
  udp: [5353]
  always: [mdns-exposed]
  run: avahi-daemon --no-drop-root --no-chroot --no-rlimits -f avahi.conf
  ready: grep -q "startup complete" log && sleep 2
  files:
    avahi.conf: "[server]\nenable-dbus=no\n[publish]\npublish-workstation=yes"

beanstalkd:
  needs: beanstalkd
  ports: [11300]
  always: [beanstalkd-no-auth]
  run: beanstalkd

BusyBox telnetd:
  needs: busybox
  ports: [23]
  weak: [shell-no-auth]
  exposed: [cleartext-shell-exposed]
  run: busybox telnetd -F -l «/bin/sh¦/bin/login»

Caddy:
  needs: caddy
  ports: [80, 2019]
  weak: [caddy-no-auth, directory-listing, go-expvar]
  run: caddy run
  files:
    Caddyfile: |
      {
        admin «$ADDRESS:2019¦off»
      }
      :80 «¦:2019» {
        file_server «browse¦»
      }

Caddy, with a listed folder:
  needs: caddy
  ports: [80]
  weak: [directory-listing]
  run: caddy run
  files:
    index.html: <title>Shop</title>
    files/prices.txt: "1"
    Caddyfile: |
      {
        admin off
      }
      :80 {
        file_server «browse¦»
      }

ClickHouse:
  needs: clickhouse-server
  ports: [8123, 9000]
  weak: [clickhouse-native-no-auth, clickhouse-no-auth]
  run: clickhouse-server --config-file=config.xml
  files:
    config.xml: |
      <yandex>
        <listen_host>$ADDRESS</listen_host><http_port>8123</http_port><tcp_port>9000</tcp_port>
        <logger/><path>$DIR/</path><mark_cache_size>1000000</mark_cache_size>
        <profiles><default/></profiles><quotas><default/></quotas>
        <users><default>
          <password>«¦$PASSWORD»</password><networks><ip>::/0</ip></networks>
          <profile>default</profile><quota>default</quota>
        </default></users>
      </yandex>

Consul:
  needs: consul
  ports: [8500]
  weak: [consul-no-auth]
  run: consul agent -dev -client $ADDRESS «¦-hcl 'acl { enabled = true, default_policy = "deny" }'»
  ready: grep -q "leadership acquired" log

CouchDB:
  needs: couchdb
  ports: [5984]
  weak: [couchdb-default-login, couchdb-no-auth]
  run: ERL_FLAGS="-couch_ini $DIR/couch.ini" couchdb
  files:
    couch.ini: |
      [couchdb]
      database_dir = $DIR
      view_index_dir = $DIR
      [admins]
      admin = «admin¦$PASSWORD»
      [chttpd]
      bind_address = $ADDRESS
      port = 5984
      admin_only_all_dbs = «false¦true»

CUPS:
  needs: cupsd
  ports: [631]
  weak: [cups-no-auth]
  proxy_host: localhost
  run: mkdir -p /run/cups/certs && cupsd -f -c $DIR/cupsd.conf -s $DIR/files.conf
  files:
    files.conf: "ServerRoot $DIR\nErrorLog stderr"
    cupsd.conf: |
      Port 631
      ServerAlias *
      WebInterface Yes
      <Location /admin>
        «Allow all¦Require valid-user»
        AuthType «None¦Basic»
      </Location>

Dask:
  needs: dask
  ports: [8787]
  always: [dask-no-auth]
  run: dask scheduler --host $ADDRESS

Datasette:
  needs: datasette
  ports: [8001]
  weak: [datasette-no-auth]
  run: datasette --host $ADDRESS --metadata metadata.json
  files:
    metadata.json: '{"allow": «true¦false»}'

dnsmasq:
  needs: dnsmasq
  udp: [53]
  weak: [dns-open-resolver]
  run: dnsmasq -d -C /dev/null --no-resolv «--address=/#/¦--auth-server=ns.test,$ADDRESS --auth-zone=lab.test»

Docker:
  needs: dockerd
  ports: [2375]
  always: [docker-no-auth]
  run: >-
    dockerd -H tcp://$ADDRESS:2375 --tls=false --data-root $DIR/data --bridge none --iptables=false
    --storage-driver vfs
  ready: grep -q "API listen" log

Dovecot:
  needs: dovecot
  ports: [110, 143]
  weak: [imap-cleartext, pop3-cleartext]
  run: openssl req -x509 -noenc -subj /CN=mail -keyout key -out crt && dovecot -F -c dovecot.conf
  files:
    dovecot.conf: |
      protocols = imap pop3
      listen = $ADDRESS
      base_dir = /run/dovecot-$ADDRESS
      state_dir = $DIR/state
      ssl = «no¦required»
      ssl_cert = <$DIR/crt
      ssl_key = <$DIR/key
      passdb {
        driver = pam
      }

Dovecot, with optional TLS:
  needs: dovecot
  ports: [110, 143]
  weak: [imap-cleartext-login, pop3-cleartext-login]
  run: openssl req -x509 -noenc -subj /CN=mail -keyout key -out crt && dovecot -F -c dovecot.conf
  files:
    dovecot.conf: |
      protocols = imap pop3
      listen = $ADDRESS
      base_dir = /run/dovecot-$ADDRESS
      state_dir = $DIR/state
      disable_plaintext_auth = «no¦yes»
      ssl_cert = <$DIR/crt
      ssl_key = <$DIR/key
      passdb {
        driver = pam
      }

Dropbear:
  needs: dropbear
  ports: [22]
  always: [ssh-sha1, ssh-weak-host-key]
  run: dropbearkey -t rsa -s 1024 -f key && dropbear -F -E -s -r key

etcd:
  needs: etcd
  ports: [2379]
  weak: [etcd-no-auth]
  run: etcd --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://$ADDRESS:2379
  ready: |
    post() { curl -f $ADDRESS:2379/v3/auth/$1 -d "$2"; }
    post user/add '{"name": "root", "password": "$PASSWORD"}' &&
      post user/grant '{"user": "root", "role": "root"}' «¦&& post enable {}»

FastAPI:
  needs: sh
  ports: [18431]
  weak: [openapi-no-auth]
  run: $PYTHON -m uvicorn shop:app --host $ADDRESS --port 18431
  files:
    shop.py: |
      from fastapi import APIRouter, Depends, FastAPI
      from fastapi.security import HTTPBearer
      app, orders = FastAPI(), APIRouter(dependencies=[«¦Depends(HTTPBearer())»])
      app.get("/health")(lambda: {"ok": True})
      orders.get("/orders", name="orders")(lambda limit=10: [{"id": 1}])
      orders.delete("/orders/{id}")(lambda id: None)
      app.include_router(orders)

Flower:
  needs: celery
  ports: [5555]
  weak: [flower-no-auth]
  run: celery --broker memory:// flower «¦--basic-auth=ops:$PASSWORD»

Gearman:
  needs: gearmand
  ports: [4730]
  always: [gearman-no-auth]
  run: gearmand --log-file stderr

Git:
  needs: git
  ports: [9418]
  weak: [git-daemon-no-auth]
  run: |
    git init app && git -C app -c user.name=a -c user.email=a@a.test commit --allow-empty -m a
    git daemon --base-path=$DIR «--export-all¦»

Glances:
  needs: glances
  ports: [61208]
  weak: [glances-no-auth]
  run: |
    hash=$(printf '$PASSWORD\n$PASSWORD\n' | glances --set-password | grep ^pbkdf2)
    printf '[outputs]\npassword=%s\n' "«¦$hash»" >glances.conf
    glances -w -B $ADDRESS -C glances.conf

GNU telnetd:
  needs: telnetd xinetd
  ports: [23]
  weak: [shell-no-auth]
  exposed: [cleartext-shell-exposed]
  run: xinetd -dontfork -f xinetd.conf
  files:
    xinetd.conf: |
      service telnet
      {
        socket_type = stream
        wait = no
        user = root
        server = /usr/sbin/telnetd
        «server_args = -E /bin/bash¦»
      }

grpcio:
  extra: true
  needs: grpc-python
  ports: [18432, 18433]
  weak: [grpc-no-auth]
  run: >-
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=$ADDRESS -addext subjectAltName=IP:$ADDRESS -days 90
    -keyout key -out certificate && grpc-python server.py
  files:
    server.py: |
      from concurrent.futures import ThreadPoolExecutor
      import grpc
      from grpc_reflection.v1alpha import reflection
      class Login(grpc.ServerInterceptor):
          def intercept_service(self, continuation, details):
              return grpc.stream_stream_rpc_method_handler(lambda _, call: call.abort(grpc.StatusCode.UNAUTHENTICATED, ""))
      server = grpc.server(ThreadPoolExecutor(), interceptors=[«¦Login()»])
      reflection.enable_server_reflection(["shop.Orders", reflection.SERVICE_NAME], server)
      server.add_insecure_port("$ADDRESS:18432")
      server.add_secure_port("$ADDRESS:18433", grpc.ssl_server_credentials([(open("key", "rb").read(), open("certificate", "rb").read())]))
      server.start()
      server.wait_for_termination()

HAProxy:
  needs: haproxy
  ports: [8404, 9999]
  weak: [haproxy-stats-no-auth]
  always: [haproxy-socket-no-auth]
  run: haproxy -f haproxy.cfg
  files:
    haproxy.cfg: |
      global
        maxconn 100
        stats socket $ADDRESS:9999
      listen statistics
        mode http
        bind $ADDRESS:8404
        stats uri /stats
        «¦stats auth ops:$PASSWORD»

Icecast:
  needs: icecast2
  ports: [8000]
  weak: [icecast-default-login]
  run: icecast2 -c icecast.xml
  files:
    icecast.xml: |
      <icecast>
        <authentication>
          <admin-user>admin</admin-user><admin-password>«hackme¦$PASSWORD»</admin-password>
        </authentication>
        <listen-socket><port>8000</port></listen-socket>
        <logging><accesslog>-</accesslog><errorlog>-</errorlog></logging>
        <security><changeowner><user>nobody</user><group>nogroup</group></changeowner></security>
      </icecast>

InfluxDB:
  needs: influxd
  ports: [8086]
  weak: [influxdb-no-auth]
  run: INFLUXDB_HTTP_AUTH_ENABLED=«false¦true» influxd -config /dev/null

Java, RMI:
  needs: rmiregistry
  ports: [1099]
  exposed: [management-protocol-exposed]
  run: rmiregistry

Java:
  needs: rmiregistry
  ports: [1099, 5005]
  always: [jdwp-no-auth]
  run: rmiregistry -J-agentlib:jdwp=transport=dt_socket,server=y,suspend=n,address=$ADDRESS:5005

Kubernetes:
  needs: kube-apiserver etcd
  ports: [6443]
  weak: [kubernetes-no-auth]
  run: |
    etcd --data-dir etcd &
    openssl genrsa -out key
    kube-apiserver --etcd-servers http://127.0.0.1:2379 --cert-dir . --advertise-address 192.0.2.1 \
      --service-account-issuer test --service-account-key-file key --service-account-signing-key-file key \
      --authorization-mode ABAC --authorization-policy-file policy.json
  ready: curl -fk https://$ADDRESS:6443/readyz
  files:
    policy.json: >-
      {"apiVersion": "abac.authorization.kubernetes.io/v1beta1", "kind": "Policy", "spec":
      {"user": "system:anonymous", "nonResourcePath": "/readyz" «, "namespace": "*", "resource": "*"¦»}}

libcoap:
  needs: coap-server-notls
  udp: [5683]
  always: [coap-no-auth]
  run: coap-server-notls -A $ADDRESS

lighttpd:
  needs: lighttpd php-fpm8.2
  ports: [80]
  weak: [lighttpd-status, php-fpm-status]
  run: php-fpm8.2 -nR -y fpm.conf && lighttpd -D -f lighttpd.conf
  files:
    fpm.conf: "error_log=$DIR/log\n[www]\nlisten=9000\npm=static\npm.max_children=1\n«pm.status_path=/status¦»"
    lighttpd.conf: |
      server.document-root = "$DIR"
      server.modules = ("mod_status", "mod_fastcgi")
      fastcgi.server = ("/status" => (("host" => "127.0.0.1", "port" => 9000, "check-local" => "disable")))
      «status.status-url = "/server-status"¦»

Mailpit:
  needs: mailpit
  ports: [8025]
  weak: [mail-catcher-no-auth]
  run: «¦MP_UI_AUTH=ops:$PASSWORD» mailpit --database mail.db

MCP Python SDK:
  needs: sh
  ports: [18434, 18435]
  weak: [mcp-no-auth]
  run: $PYTHON tools.py streamable-http 18434 & $PYTHON tools.py sse 18435
  files:
    tools.py: |
      import sys
      from mcp.server.auth.settings import AuthSettings
      from mcp.server.mcpserver import MCPServer
      class Nobody:
          async def verify_token(self, token): return None
      login = {"token_verifier": Nobody(), "auth": AuthSettings(issuer_url="https://id.test", resource_server_url=None)}
      server = MCPServer("shop", «¦**login»)
      server.tool(name="refund")(lambda: sys.exit("A tool was called."))
      server.run(sys.argv[1], host="$ADDRESS", port=int(sys.argv[2]))

Meilisearch:
  needs: meilisearch
  ports: [7700]
  weak: [meilisearch-no-auth]
  run: meilisearch --no-analytics --http-addr $ADDRESS:7700 «¦--master-key $PASSWORD»

memcached:
  needs: memcached
  udp: [11211]
  always: [memcached-udp]
  run: memcached -u nobody -l $ADDRESS -U 11211

Mercurial:
  needs: hg
  ports: [8000]
  weak: [repository-browser-no-auth]
  run: hg init && hg serve «¦--config web.allow_read=ops»

MicroSocks:
  needs: microsocks
  ports: [1080]
  weak: [socks-open-proxy]
  run: microsocks «¦-u ops -P $PASSWORD»

MiniDLNA:
  needs: minidlnad
  ports: [8200]
  always: [dlna-no-auth]
  run: minidlnad -S -f minidlna.conf -P $DIR/pid
  files:
    minidlna.conf: "media_dir=$DIR\ndb_dir=$DIR\nlog_dir=$DIR\nnetwork_interface=lo"

MinIO:
  needs: minio
  ports: [9000, 9001]
  weak: [minio-default-login, s3-public-listing]
  run: «¦MINIO_ROOT_USER=ops MINIO_ROOT_PASSWORD=$PASSWORD» minio server data --console-address :9001
  ready: >-
    «$PYTHON -c "import minio; s3 = minio.Minio('$ADDRESS:9000', 'minioadmin', 'minioadmin', secure=False);
    s3.make_bucket('backups'); s3.set_bucket_policy('backups', open('policy.json').read())"¦true»
  files:
    policy.json: >-
      {"Version": "2012-10-17", "Statement":
      [{"Effect": "Allow", "Principal": "*", "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::backups"}]}

Monit:
  needs: monit
  ports: [2812]
  weak: [monit-no-auth]
  run: &monit chmod 600 monitrc && monit -I -d 60 -c monitrc -p $DIR/pid -s $DIR/state
  files:
    monitrc: set idfile $DIR/id set httpd port 2812 allow «127.0.0.0/8¦ops:"$PASSWORD"» check system test

Monit, with a login:
  needs: monit
  ports: [2812]
  weak: [monit-default-login]
  run: *monit
  files:
    monitrc: set idfile $DIR/id set httpd port 2812 allow admin:"«monit¦$PASSWORD»" check system test

Mosquitto:
  needs: mosquitto
  ports: [21883] # not its usual port
  weak: [mqtt-no-auth]
  run: mosquitto -c mosquitto.conf
  files:
    mosquitto.conf: "listener 21883\nallow_anonymous «true¦false»"

Munin:
  needs: munin-node
  ports: [4949]
  weak: [munin-no-auth]
  twin_refuses: true # It disconnects, which makes the finding unreachable.
  run: mount -t tmpfs none /etc/munin/plugins && munin-node --foreground --config $DIR/node.conf
  files:
    node.conf: "host $ADDRESS\nport 4949\nuser root\ngroup root\nhost_name test\nallow «.*¦^192»"

NATS:
  needs: nats-server
  ports: [4222, 8222]
  weak: [nats-no-auth]
  exposed: [broker-exposed]
  always: [nats-monitoring-no-auth]
  run: nats-server -m 8222 «¦--auth $PASSWORD»

nbd-server:
  needs: nbd-server
  ports: [10809]
  weak: [nbd-no-auth]
  run: nbd-server -C nbd.conf && sleep infinity
  files:
    nbd.conf: "[generic]\nlistenaddr = $ADDRESS\nallowlist = «true¦false»\n[disk]\nexportname = $DIR/nbd.conf"

Netdata:
  needs: netdata
  ports: [19999]
  weak: [netdata-no-auth]
  twin_blocks: true # It answers 403 to everything, which cannot be told from a ban.
  run: netdata -D -u root -i $ADDRESS -c netdata.conf
  ready: curl -s $ADDRESS:19999/api/v1/info | grep -Eq "version|allowed"
  files:
    netdata.conf: |
      [directories]
      cache = $DIR
      lib = $DIR
      log = $DIR
      web = /usr/share/netdata
      plugins = $DIR
      [web]
      allow dashboard from = «*¦192.0.2.1»

NFS-Ganesha:
  needs: ganesha.nfsd
  ports: [2049]
  weak: [nfs-no-auth]
  exposed: [file-sharing-exposed]
  run: ganesha.nfsd -F -L STDERR -f ganesha.conf -p $DIR/pid
  ready: grep -q "SERVER INITIALIZED" log
  files:
    ganesha.conf: |
      NFS_CORE_PARAM { Protocols = 4; Enable_RQUOTA = false; }
      NFSv4 { Graceless = true; }
      EXPORT {
        Export_Id = 1; Path = /data; Pseudo = /data; FSAL { Name = MEM; }
        CLIENT { Clients = «*¦192.0.2.1»; Access_Type = RO; }
      }

nginx, serving files:
  needs: nginx
  ports: [80]
  weak: [
    admin-page-no-auth, database-password-in-page, exposed-archive, exposed-config, exposed-credentials,
    exposed-env-copy, exposed-htpasswd, exposed-log, exposed-private-key, exposed-shell-history, exposed-sqlite,
    api-data-no-auth, cors-any-origin, missing-security-headers, nginx-status, private-key-in-page, token-in-page,
  ]
  run: |
    openssl genrsa -out weak/server.key && cat weak/server.key >>weak/app.js
    printf 'token = "ghp_%s"' $(openssl rand -hex 18) >>weak/app.js
    echo "ops:$(openssl passwd -apr1 $PASSWORD)" >weak/.htpasswd
    $PYTHON -c "import sqlite3; sqlite3.connect('weak/app.db').execute('CREATE TABLE t (a)')"
    tar czf weak/backup.tar.gz twin
    nginx -p $DIR -c nginx.conf -e stderr
  files:
    nginx.conf: |
      daemon off; pid pid; user root; events {}
      http { server {
        access_log weak/access.log; root «weak¦twin»; «location /nginx_status { stub_status; }¦»
        add_header Access-Control-Allow-Origin «$http_origin¦https://shop.test»;
        add_header Access-Control-Allow-Credentials true;
        «¦add_header Content-Security-Policy "frame-ancestors shop.test"; add_header Referrer-Policy no-referrer;»
        «¦add_header X-Content-Type-Options nosniff;»
      } }
    weak/api/users: '[{"email": "ana@shop.test"}]'
    weak/index.html: &page <title>Shop</title><script src="app.js"></script>
    weak/app.js: connect("postgres://shop:$PASSWORD-1@db/shop")
    weak/admin/index.html: <title>Shop admin</title><table></table>
    weak/.aws/credentials: "[default]\naws_secret_access_key = $PASSWORD"
    weak/.bash_history: mysql -p$PASSWORD
    weak/.env.production: DB_PASSWORD=$PASSWORD
    weak/config.json: '{"password": "$PASSWORD"}'
    twin/index.html: *page
    twin/app.js: hints = ["postgres://user:password@host", "-----BEGIN PRIVATE KEY-----", "AKIAIOSFODNN7EXAMPLE"]
    twin/admin/index.html: <title>Shop admin</title><form><input type="password"></form>
    twin/config.json: '{"showPassword": true, "secret": ""}'

nginx, serving programs and exports:
  needs: nginx
  ports: [80]
  weak: [records-table-no-auth, source-code-served]
  run: nginx -p $DIR -c nginx.conf -e stderr
  files:
    nginx.conf: |
      daemon off; pid pid; user root; events {}
      http { server { access_log off; index index.html index.php; «¦location ~ \.(php|csv)$ { return 401; }» } }
    html/index.html: <title>Shop</title><link rel=preload href=/orders.csv>
    html/admin/index.php: "<?php\nrequire 'cart.inc';"
    html/orders.csv: "name;email\nAna;ana@one.test\nBo;bo@two.test\n"

nginx, serving repositories:
  needs: hg svn nginx
  ports: [80]
  weak: [exposed-hg, exposed-svn]
  run: svnadmin create repo && svn checkout file://$DIR/repo html && hg init html && nginx -p $DIR -c nginx.conf
  files:
    nginx.conf: daemon off; pid pid; events {} http { server { access_log off; «¦location /. { deny all; }» } }

nginx, serving scripts:
  needs: nginx
  ports: [443]
  weak: [exposed-source-map, mixed-script, secret-in-script, token-in-page]
  run: |
    openssl req -x509 -noenc -subj /CN=web -keyout key -out crt
    echo '{"mappings": "A"«, "sourcesContent": ["key = sk_live_'$(openssl rand -hex 12)'"]¦»}' > html/q7/a.js.map
    nginx -p $DIR -c nginx.conf -e stderr
  files:
    html/index.html: <title>Shop</title><script src=/q7/a.js></script><script src=http«¦s»://192.0.2.1/b.js></script>
    html/q7/a.js: import("./mail.js") //# sourceMappingURL=a.js.map
    html/q7/mail.js: send({password:«"Wq7rT2xk91"¦form.password»})
    nginx.conf: |
      daemon off; pid pid; events {}
      http { server { listen 443 ssl; access_log off; ssl_certificate crt; ssl_certificate_key key; } }

nginx, with TLS:
  needs: nginx
  ports: [443]
  weak: [default-login, tls-anonymous-cipher, tls-expiring, tls-weak-cipher, tls-weak-signature]
  run: |
    touch issued
    openssl req -new -noenc -subj /CN=web -keyout key -out csr
    openssl ca -batch -config ca.conf -name ca -selfsign -keyfile key -in csr -out crt -outdir . -rand_serial \
      «-md sha1 -startdate 20200101000000Z¦-md sha256» -days 3
    nginx -p $DIR -c nginx.conf -e stderr
  files:
    ca.conf: "[ca]\ndatabase = issued\nserial = serial\npolicy = names\n[names]\ncommonName = supplied\n"
    html/index.html: Welcome
    users: admin:{PLAIN}«admin¦$PASSWORD»
    nginx.conf: |
      daemon off; pid pid; events {}
      http { server {
        listen 443 ssl; access_log off; auth_basic Staff; auth_basic_user_file users;
        ssl_certificate crt; ssl_certificate_key key; ssl_protocols TLSv1.2; «ssl_ciphers ALL:eNULL:@SECLEVEL=0;¦»
      } }

Node.js:
  needs: node
  ports: [9229]
  always: [devtools-no-auth]
  run: node --inspect=$ADDRESS -e "setInterval(() => {}, 1000)"

Nomad:
  needs: nomad
  ports: [4646]
  weak: [nomad-no-auth]
  run: nomad agent -server -bootstrap-expect 1 -data-dir $DIR -config nomad.hcl «¦-acl-enabled»
  ready: grep -q "leadership acquired" log
  files:
    nomad.hcl: advertise { http = "$ADDRESS", rpc = "$ADDRESS", serf = "$ADDRESS" }

NTPsec:
  needs: ntpd
  udp: [123]
  weak: [ntp-control-queries]
  run: unshare --map-root-user ntpd -n -c $DIR/ntp.conf # In a user namespace it cannot set the clock.
  files:
    ntp.conf: "disable ntp kernel\nrestrict default «¦noquery»\nrestrict 127.0.0.1 «¦noquery»"

OpenLDAP:
  needs: slapd
  ports: [389]
  weak: [ldap-anonymous, ldap-cleartext]
  run: |
    «¦openssl req -x509 -noenc -subj /CN=ldap -keyout key -out crt»
    slapadd -f slapd.conf -l entries.ldif && slapd -d 0 -f slapd.conf
  files:
    entries.ldif: "dn: o=corp\nobjectClass: organization\no: corp"
    slapd.conf: |
      include /etc/ldap/schema/core.schema
      moduleload back_mdb
      «¦TLSCertificateFile $DIR/crt»
      «¦TLSCertificateKeyFile $DIR/key»
      database mdb
      suffix o=corp
      directory $DIR
      «¦access to * by users read by anonymous auth»

OpenSSH:
  needs: sshd
  ports: [22]
  weak: [ssh-sha1, ssh-weak-host-key]
  run: |
    mkdir -p /run/sshd && ssh-keygen -t rsa -b «1024¦2048» -N '' -f key
    /usr/sbin/sshd -D -f /dev/null -h $DIR/key «-o HostKeyAlgorithms=+ssh-rsa¦»

PHP:
  needs: php
  ports: [8000]
  weak: [stack-trace]
  run: php -n -d display_errors=«1¦0» -S $ADDRESS:8000
  files:
    index.php: <?php http_response_code(404); echo $undefined;

PHP, after its first output:
  needs: php
  ports: [8000]
  weak: [error-in-page]
  run: php -n -d display_errors=«1¦0» -S $ADDRESS:8000
  files:
    index.php: <h1>Shop</h1><?php flush(); throw new Exception("down");

PHP, an application:
  needs: php
  intrusive: true
  ports: [8000]
  weak: [exposed-page-copy, parameter-path-traversal, reflected-markup, session-cookie-flags, sql-error,
    template-injection]
  run: |
    «cp www/search.php www/search.php~¦»
    php -n -d session.save_path=$DIR -d session.cookie_httponly=«0¦1» -S $ADDRESS:8000 -t www
  files:
    www/index.php: |
      <?php if ($_SERVER['REQUEST_URI'] != '/') exit(http_response_code(404)); session_start(); ?>
      <title>Shop</title><form action=/search.php><input name=q></form>
      <a href="/product.php?id=1"><a href="/download.php?file=terms.txt"><a href="/help.php?id=1">
      <a href="/show.php?name=Ann">
    www/search.php: <?php echo '<title>Search</title>', «¦htmlspecialchars»($_GET['q'] ?? '');
    www/download.php: <?php @readfile(«¦basename»($_GET['file']));
    www/help.php: <title>Help</title>You have an error in your SQL syntax, root:x:0:0:root
    www/product.php: |
      <?php $query = escapeshellarg('SELECT ' . «¦(int)» $_GET['id']);
      echo htmlspecialchars(shell_exec(getenv('PYTHON') . " ../query.py $query 2>&1") ?? '');
    www/show.php: |
      <?php $name = escapeshellarg($_GET['name']);
      echo htmlspecialchars(shell_exec(getenv('PYTHON') . " ../greet.py $name") ?? '');
    greet.py: import jinja2, sys; print(jinja2.Template(«sys.argv[1]¦"{{ name }}"»).render(name=sys.argv[1]))
    query.py: import sqlite3, sys; sqlite3.connect(":memory:").execute(sys.argv[1])

PHP-FPM:
  needs: php-fpm8.2
  ports: [9000]
  weak: [fastcgi-no-auth]
  twin_refuses: true # It disconnects, which makes the finding unreachable.
  run: php-fpm8.2 -nFR -y fpm.conf
  files:
    fpm.conf: |
      error_log = $DIR/log
      [www]
      listen = $ADDRESS:9000
      pm = static
      pm.max_children = 4
      «¦listen.allowed_clients = 192.0.2.1»

Prefect:
  extra: true
  needs: prefect
  ports: [4200]
  weak: [openapi-no-auth]
  run: >-
    PREFECT_SERVER_ANALYTICS_ENABLED=false PREFECT_UI_STATIC_DIRECTORY=$DIR/ui «¦PREFECT_SERVER_API_AUTH_STRING=ops:$PASSWORD»
    prefect server start --host $ADDRESS --no-services
  ready: curl -sf $ADDRESS:4200/api/health

Prometheus, under a path:
  needs: prometheus
  ports: [29090]
  weak: [prometheus-no-auth]
  run: >-
    prometheus --config.file=/dev/null --storage.tsdb.path=data --web.listen-address=:29090
    --web.external-url=http://$ADDRESS:29090/monitoring «¦--web.config.file=web.yml»
  ready: grep -q "Server is ready" log
  files:
    web.yml: *web

Pushgateway:
  needs: prometheus-pushgateway
  ports: [9091]
  weak: [directory-listing, pushgateway-no-auth]
  run: prometheus-pushgateway --persistence.file= «¦--web.config.file=web.yml»
  files:
    web.yml: *web

pypiserver:
  needs: pypi-server
  ports: [8080]
  weak: [package-index-no-auth]
  run: touch users && pypi-server run «¦-a list,download -P users» .

RabbitMQ:
  needs: /usr/lib/rabbitmq/bin/rabbitmq-server
  ports: [4369, 5672, 15672]
  weak: [amqp-default-login, rabbitmq-default-login]
  always: [epmd-no-auth]
  run: >-
    RABBITMQ_NODENAME=test@localhost RABBITMQ_CONFIG_FILE=$DIR/rabbit.config RABBITMQ_MNESIA_BASE=$DIR/data
    RABBITMQ_LOG_BASE=$DIR RABBITMQ_ENABLED_PLUGINS_FILE=$DIR/plugins /usr/lib/rabbitmq/bin/rabbitmq-server
  files:
    plugins: "[rabbitmq_management]."
    rabbit.config: '[{rabbit, [{loopback_users, []} «¦, {default_pass, <<"$PASSWORD">>}»]}].'

rclone:
  needs: rclone
  ports: [5572, 8080]
  weak: [directory-listing, rclone-no-auth, webdav-no-auth]
  run: rclone serve webdav . --addr :8080 --rc --rc-addr :5572 «--rc-no-auth¦--user ops --pass $PASSWORD»

Redis:
  needs: redis-server
  ports: [6379]
  weak: [redis-default-login]
  exposed: [database-exposed]
  run: redis-server --requirepass «foobared¦$PASSWORD»

rpcbind:
  needs: rpcbind
  udp: [111]
  always: [rpcbind-exposed]
  run: mkdir -p /run/rpcbind && rpcbind -f

Samba, with SMB 3 only:
  needs: smbd
  ports: [445]
  udp: [137]
  weak: [smb-guest-share]
  always: [netbios-exposed]
  run: mkdir -p /run/samba; nmbd -F -s $DIR/smb.conf & smbd -F -s $DIR/smb.conf
  files:
    smb.conf: |
      [global]
      interfaces = $ADDRESS/8
      server min protocol = SMB3
      map to guest = bad user
      private dir = $DIR
      state directory = $DIR
      cache directory = $DIR
      lock directory = $DIR
      pid directory = $DIR
      [Lohnbüro]
      path = $DIR
      guest ok = «yes¦no»

Sinatra:
  needs: /usr/share/doc/ruby-sinatra/copyright
  ports: [4567]
  weak: [rails-debug]
  run: ruby app.rb -o $ADDRESS -e «development¦production»
  files:
    app.rb: require "sinatra"

Squid: &squid
  needs: squid
  ports: [3128]
  weak: [http-open-proxy, squid-manager-no-auth]
  run: unshare --mount sh -c 'mount -t tmpfs none /dev/shm && squid -N -f squid.conf'
  files:
    squid.conf: |
      http_port 3128
      pid_filename none
      access_log none
      cache_log /dev/null
      pinger_enable off
      dns_timeout 100 milliseconds
      dns_retransmit_interval 100 milliseconds
      http_access «allow¦deny» all

Squid, with a resolver:
  <<: *squid
  needs: squid dnsmasq
  run: |
    dnsmasq -C /dev/null --no-resolv --address=/invalid/ --bind-interfaces --listen-address=$ADDRESS
    sed -i '/^dns_/d' squid.conf && echo dns_nameservers $ADDRESS >>squid.conf
    unshare --mount sh -c 'mount -t tmpfs none /dev/shm && squid -N -f squid.conf'

Subversion:
  needs: svnserve
  ports: [3690]
  weak: [svnserve-no-auth]
  run: svnadmin create repo && svnserve -d --foreground -r . --config-file svnserve.conf
  files:
    svnserve.conf: "[general]\nanon-access = «read¦none»"

Supervisor:
  needs: supervisord
  ports: [9001]
  weak: [supervisor-default-login]
  run: supervisord -n -c supervisord.conf
  files:
    supervisord.conf: "[supervisord]\n[inet_http_server]\nport=*:9001\nusername=user\npassword=«123¦$PASSWORD»"

Syncthing:
  needs: syncthing
  ports: [8384]
  weak: [syncthing-no-auth]
  run: >-
    syncthing generate «¦--gui-user ops --gui-password $PASSWORD» &&
    STHASHING=standard syncthing serve --no-browser --gui-address 0.0.0.0:8384

Tarantool:
  needs: tarantool
  ports: [3301]
  weak: [tarantool-no-auth]
  run: tarantool app.lua
  files:
    app.lua: «require("console").listen("$ADDRESS:3301")¦box.cfg{listen = 3301}»

tftp-hpa:
  needs: in.tftpd
  udp: [69]
  always: [tftp-exposed]
  run: in.tftpd --foreground --address $ADDRESS --secure $DIR

tgt:
  needs: tgtd
  ports: [3260]
  weak: [iscsi-discovery-no-auth]
  run: tgtd -f
  ready: >-
    tgtadm -m target -o new --tid 1 -T iqn.2026-01.test:disk &&
    tgtadm -m account -o new --user ops --password $PASSWORD «¦&& tgtadm -m account -o bind --user ops»

TigerVNC:
  needs: Xtigervnc
  ports: [5901, 6001]
  weak: [vnc-no-auth, x11-no-auth]
  exposed: [remote-desktop-exposed]
  run: >-
    xauth -f cookies add :1 . $(mcookie) &&
    Xtigervnc :1 -nolock -nolisten unix -listen tcp -auth cookies «-ac -SecurityTypes None¦»

Tinyproxy:
  needs: tinyproxy
  ports: [8888]
  weak: [http-open-proxy]
  run: tinyproxy -d -c tinyproxy.conf
  files:
    tinyproxy.conf: "Port 8888\nTimeout 60\n«¦BasicAuth ops $PASSWORD»"

Tomcat:
  needs: /usr/share/tomcat10/bin/catalina.sh
  ports: [8009]
  exposed: [management-protocol-exposed]
  run: CATALINA_BASE=$DIR /usr/share/tomcat10/bin/catalina.sh run
  ready: grep -q "Server startup" log
  files:
    conf/server.xml: |
      <Server port="-1"><Service name="test">
        <Connector protocol="AJP/1.3" address="$ADDRESS" port="8009" secretRequired="false"/>
        <Engine name="test" defaultHost="test"><Host name="test"/></Engine>
      </Service></Server>

Traefik:
  needs: traefik
  ports: [8080]
  weak: [traefik-no-auth]
  run: traefik --ping «--api.insecure¦»
  ready: curl -f $ADDRESS:8080/ping

Transmission:
  needs: transmission-daemon
  ports: [9091]
  weak: [transmission-no-auth]
  run: transmission-daemon -f «--no-auth¦--auth -u ops -v $PASSWORD»

Transmission, with a login:
  needs: transmission-daemon
  ports: [9091]
  weak: [transmission-default-login]
  run: transmission-daemon -f --auth -u transmission -v «transmission¦$PASSWORD»

ttyd:
  needs: ttyd
  ports: [7681]
  weak: [web-terminal-no-auth]
  run: ttyd «¦--credential ops:$PASSWORD» true

Unbound:
  needs: unbound
  udp: [53]
  weak: [dns-open-resolver]
  run: unbound -d -c unbound.conf
  files:
    unbound.conf: 'server: interface: $ADDRESS username: "" pidfile: "" «¦access-control: 127.0.0.0/8 refuse»'

uWSGI:
  needs: uwsgi-core
  ports: [1717]
  always: [uwsgi-stats-no-auth]
  run: uwsgi-core --master --socket app.sock --stats $ADDRESS:1717

Varnish:
  needs: varnishd
  ports: [6082]
  weak: [varnish-no-auth]
  run: varnishd -F -j none -n $DIR -f '' -T $ADDRESS:6082 «-S none¦»

VictoriaMetrics:
  needs: victoria-metrics
  ports: [8428]
  weak: [victoriametrics-no-auth]
  run: victoria-metrics -storageDataPath data «¦-httpAuth.username ops -httpAuth.password $PASSWORD»

vsftpd:
  needs: vsftpd
  ports: [21]
  weak: [ftp-cleartext-login]
  run: |
    openssl req -x509 -noenc -subj /CN=ftp -keyout key -out crt
    mkdir empty && vsftpd $DIR/vsftpd.conf
  files:
    vsftpd.conf: |
      listen=YES
      listen_address=$ADDRESS
      secure_chroot_dir=$DIR/empty
      seccomp_sandbox=NO
      anonymous_enable=NO
      local_enable=YES
      ssl_enable=YES
      rsa_cert_file=$DIR/crt
      rsa_private_key_file=$DIR/key
      force_local_logins_ssl=«NO¦YES»

xinetd:
  needs: xinetd
  udp: [19]
  weak: [chargen-exposed]
  twin_blocks: true # It stays silent, which cannot be told from packet loss.
  run: xinetd -dontfork -f xinetd.conf
  files:
    xinetd.conf: |
      service chargen
      {
        type = INTERNAL
        socket_type = dgram
        wait = yes
        bind = $ADDRESS
        «¦only_from = 192.0.2.1»
      }

xrdp:
  needs: xrdp
  ports: [3389]
  weak: [rdp-weak-encryption]
  always: [rdp-no-nla]
  run: |
    sed 's/^security_layer=.*/security_layer=«rdp¦tls»/' /etc/xrdp/xrdp.ini >xrdp.ini
    xrdp --nodaemon --config xrdp.ini

Zabbix agent:
  needs: zabbix_agentd
  ports: [10050]
  weak: [zabbix-agent-no-auth]
  twin_refuses: true # It disconnects, which makes the finding unreachable.
  run: zabbix_agentd -f -c agent.conf
  files:
    agent.conf: "AllowRoot=1\nLogType=console\nPidFile=$DIR/pid\nServer=«0.0.0.0/0¦192.0.2.1»"

ZooKeeper:
  needs: /usr/share/java/zookeeper.jar
  ports: [2181]
  weak: [zookeeper-no-auth]
  run: >-
    java -cp /usr/share/java/zookeeper.jar -Dzookeeper.admin.enableServer=false
    «¦-Dzookeeper.enforce.auth.enabled=true -Dzookeeper.enforce.auth.schemes=digest»
    org.apache.zookeeper.server.ZooKeeperServerMain 2181 data
  ready: echo srvr | curl -s telnet://$ADDRESS:2181 | grep -q Mode

Adminer:
  extra: true
  needs: php /usr/share/adminer/adminer/index.php
  ports: [80]
  always: [database-login-exposed]
  run: php -S $ADDRESS:80 -t /usr/share/adminer

Ariadne:
  extra: true
  needs: tensorboard # Ariadne has no program, and shares this one's environment.
  ports: [8000]
  weak: [graphql-introspection]
  twin_blocks: true # It refuses every request, which cannot be told from a ban.
  run: $(dirname $(command -v tensorboard))/uvicorn --host $ADDRESS app:app
  files:
    app.py: |
      from ariadne import asgi, make_executable_schema
      app = asgi.GraphQL(make_executable_schema("type Query { name: String }"), introspection=«True¦False»)

Exim:
  extra: true
  needs: exim4
  ports: [25]
  weak: [smtp-cleartext, smtp-cleartext-login, smtp-user-enumeration]
  run: |
    «¦openssl req -x509 -noenc -subj /CN=mail -keyout key -out crt && chmod 644 key»
    exim4 -bdf -C $DIR/exim.conf
  files:
    exim.conf: |
      local_interfaces = $ADDRESS
      primary_hostname = mail.corp.test
      keep_environment =
      tls_advertise_hosts = «¦*»
      tls_certificate = $DIR/crt
      tls_privatekey = $DIR/key
      tls_require_ciphers = NORMAL:-VERS-TLS1.0:-VERS-TLS1.1
      auth_advertise_hosts = «*¦${if def:tls_in_cipher {*}}»
      log_file_path = syslog
      recipient_unqualified_hosts = *
      acl_smtp_vrfy = «accept¦deny»
      begin routers
      users:
        driver = accept
        check_local_user
        verify_only
      begin authenticators
      plain:
        driver = plaintext
        public_name = PLAIN
        server_condition = no

GnuTLS:
  extra: true
  needs: gnutls-serv
  ports: [5556]
  weak: [tls-3des]
  run: |
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=$ADDRESS -days 90 -keyout key -out cert
    gnutls-serv -a --x509keyfile key --x509certfile cert --priority NORMAL:-VERS-TLS1.0:-VERS-TLS1.1«:+3DES-CBC¦»

llama.cpp:
  extra: true
  needs: llama-server
  ports: [8080]
  weak: [llm-api-no-auth]
  run: llama-server --host $ADDRESS --port 8080 «¦--api-key $PASSWORD»

MLflow:
  extra: true
  needs: mlflow
  ports: [5000]
  weak: [mlflow-no-auth]
  run: >-
    MLFLOW_SERVER_ENABLE_JOB_EXECUTION=false MLFLOW_FLASK_SERVER_SECRET_KEY=$PASSWORD MLFLOW_AUTH_ADMIN_PASSWORD=$PASSWORD
    mlflow server --host $ADDRESS --workers 1 --allowed-hosts '*' «¦--app-name basic-auth»

Node-RED:
  extra: true
  needs: node-red
  ports: [1880]
  weak: [node-red-no-auth]
  run: node-red --userDir $DIR --settings $DIR/settings.js
  files:
    settings.js: "module.exports = {«¦adminAuth: {type: 'credentials', users: []}»}"

Ollama:
  extra: true
  needs: ollama
  ports: [11434]
  always: [ollama-no-auth]
  run: OLLAMA_HOST=0.0.0.0 ollama serve
  ready: curl -sf $ADDRESS:11434

OpenIPMI:
  extra: true
  needs: ipmi_sim
  udp: [623]
  always: [ipmi-exposed]
  run: ipmi_sim -n -c lan.conf -f commands -s $DIR
  files:
    commands: "mc_setbmc 0x20\nmc_add 0x20 0 no-device-sdrs 1 1 1 0x9f 1 1\nmc_enable 0x20"
    lan.conf: |
      name "bmc"
      set_working_mc 0x20
      startlan 1
        addr $ADDRESS 623
        priv_limit admin
        allowed_auths_admin md5
        guid 0123456789abcdef0123456789abcdef
      endlan

SeaweedFS:
  extra: true
  needs: weed
  ports: [8888]
  weak: [file-browser-no-auth]
  run: weed -logtostderr server -ip $ADDRESS -dir $DIR -master.peers none -filer «¦-filer.disableDirListing»

sqlite-web:
  extra: true
  needs: sqlite_web
  ports: [8080]
  weak: [database-console-no-auth]
  run: |
    $PYTHON -c "import sqlite3; sqlite3.connect('shop.db').execute('CREATE TABLE orders (id)')"
    «¦SQLITE_WEB_PASSWORD=$PASSWORD» sqlite_web --no-browser --host $ADDRESS «¦--password» shop.db

Temporal:
  extra: true
  needs: temporal
  ports: [7233, 8233]
  always: [grpc-no-auth, temporal-no-auth]
  run: temporal server start-dev --ip $ADDRESS
  ready: curl -sf $ADDRESS:8233/api/v1/namespaces

TensorBoard:
  extra: true
  needs: tensorboard
  ports: [6006]
  always: [tensorboard-no-auth]
  run: tensorboard --logdir . --host $ADDRESS --load_fast false

Terraform:
  extra: true
  needs: terraform busybox
  ports: [80]
  weak: [exposed-terraform-state]
  run: CHECKPOINT_DISABLE=1 terraform apply -auto-approve && busybox httpd -f «¦-h public»
  files:
    main.tf: output "name" { value = "shop" }
    public/index.html: Shop

Vault:
  extra: true
  needs: vault
  ports: [8200]
  weak: [vault-uninitialized]
  run: vault server -config vault.hcl
  ready: «true¦vault operator init -address http://$ADDRESS:8200»
  files:
    vault.hcl: |
      disable_mlock = true
      storage "inmem" {}
      listener "tcp" { address = "$ADDRESS:8200", tls_disable = true }

Vite:
  extra: true
  needs: vite
  ports: [5173]
  weak: [vite-dev-server]
  run: vite «¦build && vite preview» --host $ADDRESS --port 5173
  files:
    index.html: <html><head><title>Shop</title></head></html>

code-server:
  extra: true
  needs: code-server
  ports: [8080]
  weak: [code-server-no-auth]
  run: PATH=$(dirname $(command -v code-server)):$PATH code-server --bind-addr $ADDRESS:8080 «--auth none¦»
  ready: curl -sfo /dev/null $ADDRESS:8080

GStreamer:
  extra: true
  needs: /usr/share/doc/gir1.2-gst-rtsp-server-1.0/copyright
  ports: [8554]
  weak: [rtsp-no-auth]
  run: python3 camera.py
  files:
    camera.py: |
      from gi.repository import GLib, Gst, GstRtspServer as Rtsp
      Gst.init(None)
      server, stream = Rtsp.RTSPServer(), Rtsp.RTSPMediaFactory()
      stream.set_launch("( audiotestsrc ! alawenc ! rtppcmapay name=pay0 )")
      server.get_mount_points().add_factory("/live", stream)
      «¦server.set_auth(Rtsp.RTSPAuth())»
      server.attach(None)
      GLib.MainLoop().run()

Ray:
  extra: true
  needs: ray
  ports: [8265]
  weak: [ray-no-auth]
  run: >-
    RAY_AUTH_MODE=«disabled¦token» RAY_AUTH_TOKEN=$PASSWORD
    ray start --head --block --num-cpus 0 --disable-usage-stats
    --node-ip-address $ADDRESS --dashboard-host $ADDRESS --temp-dir /run/ray«1¦2» --object-store-memory 80000000

WordPress:
  extra: true
  needs: php /usr/share/wordpress/index.php
  ports: [80]
  always: [installer-exposed]
  proxy_host: $http_host
  run: cp -rL /usr/share/wordpress site; rm site/wp-config.php && php -S $ADDRESS:80 -t site

Airflow:
  extra: true
  needs: airflow
  ports: [8080]
  weak: [airflow-no-auth]
  run: |
    export AIRFLOW__CORE__SIMPLE_AUTH_MANAGER_ALL_ADMINS=«True¦False» AIRFLOW__CORE__LOAD_EXAMPLES=False
    airflow db migrate && airflow api-server --workers 1
  ready: curl -sf $ADDRESS:8080/api/v2/version

Cassandra:
  extra: true
  needs: java
  jars: cassandra
  ports: [9042]
  weak: [cassandra-no-auth]
  run: &cassandra >-
    java -Xmx512m -Dcassandra-foreground=yes -Dcassandra.storagedir=$DIR -Dcassandra.skip_wait_for_gossip_to_settle=0
    -Dcassandra.superuser_setup_delay_ms=$(cat delay) -javaagent:$(ls ${CLASSPATH#.:} | grep jamm)
    $(printf ' --add-opens java.base/%s=ALL-UNNAMED' java.io java.lang java.nio java.util java.util.concurrent
    java.util.concurrent.atomic jdk.internal.misc jdk.internal.ref sun.nio.ch) org.apache.cassandra.service.CassandraDaemon
  files:
    delay: "900000"
    cassandra.yaml: |
      authenticator: «AllowAll¦Password»Authenticator
      commitlog_sync: batch
      partitioner: Murmur3Partitioner
      endpoint_snitch: SimpleSnitch
      rpc_address: $ADDRESS
      seed_provider: [{class_name: org.apache.cassandra.locator.SimpleSeedProvider, parameters: [seeds: localhost]}]

Cassandra, with passwords:
  extra: true
  needs: java
  jars: cassandra
  ports: [9042]
  weak: [cassandra-default-login]
  run: *cassandra
  ready: «grep -q "Created default superuser" log¦true»
  files:
    delay: «0¦900000»
    cassandra.yaml: |
      authenticator: PasswordAuthenticator
      commitlog_sync: batch
      partitioner: Murmur3Partitioner
      endpoint_snitch: SimpleSnitch
      rpc_address: $ADDRESS
      seed_provider: [{class_name: org.apache.cassandra.locator.SimpleSeedProvider, parameters: [seeds: localhost]}]

Flink:
  extra: true
  needs: java
  jars: flink
  ports: [8081]
  always: [flink-no-auth]
  run: java org.apache.flink.runtime.entrypoint.StandaloneSessionClusterEntrypoint --configDir .
  ready: curl -sf $ADDRESS:8081/overview
  files:
    config.yaml: "jobmanager.rpc.address: localhost"

GMediaRender:
  extra: true
  needs: gmediarender
  udp: [1900]
  always: [ssdp-exposed]
  run: |
    ip link add lan up type veth peer name peer && ip link set peer up && ip address add 192.0.2.1/24 dev lan
    ip route replace local $ADDRESS dev lo table local src $ADDRESS # Otherwise replies come from 127.0.0.1.
    gmediarender -I lan --logfile /dev/stderr
  ready: grep -q Ready log

Hadoop, HDFS:
  extra: true
  needs: java
  jars: hadoop
  ports: [9870]
  weak: [hdfs-no-auth]
  run: |
    java org.apache.hadoop.hdfs.server.namenode.NameNode -format
    java --add-opens java.base/java.lang=ALL-UNNAMED org.apache.hadoop.hdfs.server.namenode.NameNode
  ready: curl -sf "$ADDRESS:9870/webhdfs/v1/?op=LISTSTATUS&user.name=root"
  files: &hadoop
    core-site.xml: |
      <configuration>
        <property name="fs.defaultFS" value="hdfs://localhost"/><property name="hadoop.tmp.dir" value="$DIR"/>
        «¦<property name="hadoop.http.filter.initializers" value="org.apache.hadoop.security.AuthenticationFilterInitializer"/>»
        <property name="hadoop.http.authentication.simple.anonymous.allowed" value="«true¦false»"/>
        <property name="hadoop.http.authentication.signature.secret.file" value="$DIR/secret"/>
        <property name="yarn.scheduler.capacity.root.queues" value="default"/>
        <property name="yarn.scheduler.capacity.root.default.capacity" value="100"/>
      </configuration>
    log4j.properties: |
      log4j.rootLogger=ERROR,out
      log4j.appender.out=org.apache.log4j.ConsoleAppender
      log4j.appender.out.layout=org.apache.log4j.SimpleLayout
    secret: $PASSWORD
    webapps/hdfs/index.html: <title>Hadoop Administration</title>

Hadoop, YARN:
  extra: true
  needs: java
  jars: hadoop
  ports: [8088]
  weak: [yarn-no-auth]
  run: java --add-opens java.base/java.lang=ALL-UNNAMED org.apache.hadoop.yarn.server.resourcemanager.ResourceManager
  ready: curl -sf "$ADDRESS:8088/ws/v1/cluster/info?user.name=root"
  files: *hadoop

Jolokia:
  extra: true
  needs: java
  jars: jolokia
  ports: [8778]
  weak: [jolokia-no-auth]
  run: java Main.java
  files:
    Main.java: |
      class Main { public static void main(String[] arguments) throws Exception {
        org.jolokia.jvmagent.JvmAgent.agentmain("host=$ADDRESS«¦,user=ops,password=$PASSWORD»", null);
        Thread.currentThread().join();
      }}

Kafka:
  extra: true
  needs: java
  jars: kafka
  ports: [9092]
  weak: [kafka-no-auth]
  run: java kafka.tools.StorageTool format -t test -c server.properties && java kafka.Kafka server.properties
  files:
    server.properties: |
      process.roles=broker,controller
      node.id=1
      log.dirs=$DIR/data
      controller.quorum.voters=1@localhost:9093
      controller.listener.names=CONTROLLER
      inter.broker.listener.name=PEERS
      listeners=CLIENTS://$ADDRESS:9092,CONTROLLER://localhost:9093,PEERS://localhost:9094
      listener.security.protocol.map=CLIENTS:«¦SASL_»PLAINTEXT,CONTROLLER:PLAINTEXT,PEERS:PLAINTEXT
      sasl.enabled.mechanisms=PLAIN
      listener.name.clients.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required;

Kubelet:
  extra: true
  needs: kubelet containerd
  ports: [10250]
  weak: [kubelet-no-auth, directory-listing]
  # The kubelet would change the machine's kernel settings and control groups, so it gets copies or read-only views.
  run: |
    for file in vm/overcommit_memory vm/panic_on_oom kernel/panic kernel/panic_on_oops kernel/keys/root_maxkeys kernel/keys/root_maxbytes
    do cat /proc/sys/$file > ${file##*/} && mount --bind ${file##*/} /proc/sys/$file || exit; done
    findmnt -lnt cgroup,cgroup2 -o TARGET | xargs -n 1 mount -o remount,bind,ro || exit
    for folder in /var/lib /var/log; do mount -t tmpfs none $folder || exit; done
    containerd --root $DIR/containerd &
    until ctr version; do sleep 1; done
    kubelet --anonymous-auth=«true¦false» --fail-swap-on=false --fail-cgroupv1=false --cgroups-per-qos=false \
      --enforce-node-allocatable= --make-iptables-util-chains=false --volume-plugin-dir $DIR/plugins

Mono:
  extra: true
  needs: fastcgi-mono-server4 caddy
  ports: [8080]
  weak: [aspnet-trace]
  run: fastcgi-mono-server4 /applications=/:$DIR /socket=tcp:127.0.0.1:9000 & caddy run
  ready: busybox nc 127.0.0.1 9000 -e true
  files:
    Caddyfile: ":8080\nreverse_proxy 127.0.0.1:9000 {\ntransport fastcgi\n}"
    Default.aspx: Shop
    web.config: |
      <configuration><system.web>
        «<trace enabled="true" localOnly="false"/>¦<httpHandlers><remove verb="*" path="trace.axd"/></httpHandlers>»
      </system.web></configuration>

Neo4j:
  extra: true
  needs: java
  jars: neo4j
  ports: [7474]
  weak: [neo4j-no-auth]
  run: java -Xmx512m org.neo4j.server.CommunityEntryPoint --home-dir=$DIR --config-dir=$DIR --console-mode
  ready: curl -sf $ADDRESS:7474
  files:
    neo4j.conf: |
      server.default_listen_address=$ADDRESS
      dbms.security.auth_enabled=«false¦true»
      db.tx_log.preallocate=false

OpenSearch:
  extra: true
  needs: java
  jars: opensearch
  ports: [9200]
  always: [elasticsearch-no-auth] # Logins need a plugin that only the full distribution has.
  run: java Main.java
  files:
    Main.java: |
      import java.util.*; import org.opensearch.node.*;
      class Main { public static void main(String[] arguments) throws Exception {
        var settings = org.opensearch.common.settings.Settings.builder()
          .put("path.home", "$DIR").put("http.host", "$ADDRESS").put("discovery.type", "single-node").build();
        var environment = InternalSettingsPreparer.prepareEnvironment(settings, Map.of(), null, () -> "node");
        new Node(environment, List.of(org.opensearch.transport.Netty4Plugin.class), true) {}.start();
        Thread.currentThread().join();
      }}

Selenium:
  extra: true
  needs: java
  jars: selenium
  ports: [4444]
  weak: [selenium-no-auth]
  run: java org.openqa.selenium.grid.Main hub --host $ADDRESS «¦--username ops --password $PASSWORD»

Solr:
  extra: true
  needs: java
  jars: solr
  ports: [8983]
  weak: [solr-no-auth]
  # The embedded server listens only on 127.0.0.1.
  run: java -Dsolr.install.dir=$DIR Main.java & socat TCP-LISTEN:8983,fork TCP:127.0.0.1:8984
  ready: test -e started
  files:
    solr.xml: <solr/>
    security.json: '{«¦"authentication": {"class": "solr.BasicAuthPlugin", "blockUnknown": true, "credentials": {"ops": "AAAA AAAA"}}»}'
    Main.java: |
      import org.apache.solr.embedded.*;
      class Main { public static void main(String[] arguments) throws Exception {
        new JettySolrRunner("$DIR", JettyConfig.builder().setPort(8984).build()).start();
        new java.io.File("started").createNewFile();
      }}

Spark:
  extra: true
  needs: spark-class
  ports: [8080]
  weak: [spark-no-auth, directory-listing]
  twin_blocks: true
  run: |
    export PYSPARK_PYTHON=$(dirname $(command -v spark-class))/python
    spark-class org.apache.spark.deploy.master.Master --properties-file spark.conf
  ready: grep -q "elected leader" log
  files:
    spark.conf: |
      «¦spark.ui.filters org.apache.spark.ui.JWSFilter»
      spark.org.apache.spark.ui.JWSFilter.param.secretKey aW52ZW50ZWQtZm9yLXRoZS10d2lucy1vZi10aGUtY2hlY2tz

Spring Boot:
  extra: true
  needs: javac
  jars: spring
  ports: [8080]
  weak: [spring-actuator]
  run: javac shop/Main.java && java shop.Main «--management.endpoints.web.exposure.include=env¦»
  files:
    shop/Main.java: |
      package shop;
      @org.springframework.boot.autoconfigure.SpringBootApplication public class Main {
        public static void main(String[] arguments) { org.springframework.boot.SpringApplication.run(Main.class, arguments); }
      }

Symfony:
  extra: true
  needs: php /usr/share/php/Symfony/Bundle/WebProfilerBundle/autoload.php
  ports: [80]
  weak: [symfony-profiler]
  run: php -S $ADDRESS:80 -t public
  files:
    composer.json: "{}"
    public/index.php: |
      <?php
      const BUNDLES = ['FrameworkBundle', 'TwigBundle', 'WebProfilerBundle'];
      foreach (BUNDLES as $name) require_once "Symfony/Bundle/$name/autoload.php";
      class Shop extends Symfony\Component\HttpKernel\Kernel {
        use Symfony\Bundle\FrameworkBundle\Kernel\MicroKernelTrait;
        function registerBundles(): iterable { foreach (BUNDLES as $name) yield new ("Symfony\\Bundle\\$name\\$name"); }
        function configureContainer(Symfony\Component\DependencyInjection\Loader\Configurator\ContainerConfigurator $container) {
          $container->extension('framework', ['secret' => 'shop', 'profiler' => ['enabled' => true]]);
        }
        function configureRoutes(Symfony\Component\Routing\Loader\Configurator\RoutingConfigurator $routes) {
          foreach ($this->debug ? ['profiler', 'wdt'] : [] as $name)
            $routes->import("@WebProfilerBundle/Resources/config/routing/$name.xml")->prefix("/_$name");
        }
      }
      (new Shop(«'dev', true¦'prod', false»))->handle(Symfony\Component\HttpFoundation\Request::createFromGlobals())->send();
