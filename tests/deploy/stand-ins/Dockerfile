# One stage per upstream image, named after the last part of its repository. ../images.py builds `stand-in` and
# chooses each stage's context. A blank line ends a stage.

FROM stand-in AS python
ENV PATH=/opt/python/bin:$PATH LANG=C.UTF-8

FROM stand-in AS postgres
ENV PATH=/opt/servers/bin:$PATH PGDATA=/var/lib/postgresql/18/docker
RUN useradd --system postgres && install -d -o postgres /var/lib/postgresql
COPY postgres.sh /
ENTRYPOINT ["sh", "/postgres.sh"]

FROM stand-in AS valkey
ENV PATH=/opt/servers/bin:$PATH
RUN install -d -o nobody /data
WORKDIR /data
USER nobody

FROM stand-in AS seaweedfs
RUN install -d -o nobody /data && ln -s /bin/busybox /usr/local/bin/wget
USER nobody
ENTRYPOINT ["sh", "-c", "exec /opt/servers/bin/weed -logtostderr=true $0 -dir=/data -volume.max=0 -master.volumePreallocate -master.volumeSizeLimitMB=1024 \"$@\""]

FROM stand-in AS nginx
RUN useradd --system nginx && apt-get update && apt-get install netcat-openbsd
STOPSIGNAL SIGQUIT
CMD ["nginx", "-g", "daemon off; load_module /usr/lib/nginx/modules/ngx_stream_module.so;"]

FROM stand-in AS prometheus
RUN install -d -o nobody /prometheus && ln -s /bin/busybox /usr/local/bin/wget
USER nobody
ENTRYPOINT ["prometheus"]

FROM stand-in AS server
COPY server /usr/local/bin/temporal-server
COPY docker/scripts/sh/entrypoint.sh /etc/temporal/
RUN chmod 755 /etc/temporal/entrypoint.sh && apt-get update && apt-get install netcat-openbsd && ln -sf busybox /bin/sh
WORKDIR /etc/temporal
USER nobody

FROM stand-in AS admin-tools
COPY sql /usr/local/bin/temporal-sql-tool
COPY schema /etc/temporal/schema
RUN useradd --create-home temporal && ln -s /opt/servers/bin/temporal /usr/local/bin/ && ln -sf busybox /bin/sh
USER temporal

FROM stand-in AS ui
WORKDIR /home/ui-server
COPY server ui-server
COPY config/docker.yaml config/
USER nobody
ENTRYPOINT ["./ui-server", "--env", "docker", "start"]

FROM stand-in AS httpx
COPY httpx /usr/local/bin/

FROM stand-in AS nuclei
COPY fake_projectdiscovery.py /usr/local/bin/nuclei
RUN sed -i '1i #!/opt/runlane/bin/python' /usr/local/bin/nuclei && chmod 755 /usr/local/bin/nuclei

# The worker finds that these programs fail, and disables their toolsets.
FROM stand-in AS missing-scanner
RUN for name in dnsx subfinder; do cp /bin/false /usr/local/bin/$name; done
