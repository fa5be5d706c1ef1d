# Runlane's images. They use the locked dependencies, run as a non-root user and contain no backing servers.
#
#   runtime   All processes, selected by the command: `admin serve api`, `worker queue`, … The default target.
#   scanner   The scan worker with nmap, Chromium, ProjectDiscovery's programs and nuclei's templates.
#
# Downloads also trust deploy/files/proxy-ca.pem. See "Build the images" in docs/operations/images.md.

FROM python:3.14-slim-bookworm AS base
RUN python -m venv /opt/runlane \
    && mkdir -p /run/secrets \
    && useradd --system --uid 10001 --no-create-home --home-dir /var/lib/runlane --shell /usr/sbin/nologin runlane \
    && install --directory --owner runlane --mode 0700 /var/lib/runlane
ENV PATH=/opt/runlane/bin:$PATH \
    PIP_DISABLE_PIP_VERSION_CHECK=1 \
    PIP_NO_CACHE_DIR=1 \
    PYTHONDONTWRITEBYTECODE=1 \
    PYTHONUNBUFFERED=1 \
    RUNLANE_LOG_FORMAT=json \
    RUNLANE_SECRETS_DIR=/run/secrets \
    RUNLANE_STATE_DIR=/var/lib/runlane
WORKDIR /var/lib/runlane
ENTRYPOINT ["runlane"]

FROM base AS downloader
COPY deploy/files /src/files
RUN find /etc/ssl/certs/ca-certificates.crt /src/files -type f -exec awk 1 {} + >/etc/ssl/downloads.pem
ENV PIP_CERT=/etc/ssl/downloads.pem SSL_CERT_FILE=/etc/ssl/downloads.pem

FROM downloader AS dependencies
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
COPY deploy/build.lock deploy/requirements.lock /src/
RUN python -m venv /build \
    && /build/bin/pip install --require-hashes --only-binary :all: -r /src/build.lock \
    && pip install --compile --require-hashes --only-binary :all: -r /src/requirements.lock

FROM dependencies AS build
WORKDIR /src
COPY LICENSE README.md pyproject.toml ./
COPY activities activities
COPY api api
COPY deploy/build_hook.py deploy/
COPY lanes lanes
COPY migrations migrations
COPY runlane runlane
COPY sdk/runlane_sdk sdk/runlane_sdk
COPY workflows workflows
# Becomes the local part of the version: 0.5.0+REVISION.
ARG REVISION=dev
RUN sed -i "s/^version = \"[^\"]*/&+$REVISION/" pyproject.toml \
    && /build/bin/pip wheel --no-build-isolation --no-deps --wheel-dir /dist . \
    && pip install --compile --no-deps --no-index --root /staged /dist/*.whl

# Runlane's own code is a separate layer, so that two versions share the rest.
FROM base AS runtime
COPY --from=dependencies /opt/runlane /opt/runlane
COPY --from=build /staged/opt/runlane /opt/runlane
USER runlane
EXPOSE 7243 8300
CMD ["--help"]

FROM base AS programs
ARG DEBIAN_MIRROR
COPY --from=downloader /etc/ssl/downloads.pem /etc/ssl/
# ProjectDiscovery builds its images on Alpine, so the programs may need musl's loader. Playwright needs libatomic.
RUN echo 'Acquire::https::CaInfo "/etc/ssl/downloads.pem";' >/etc/apt/apt.conf.d/authorities \
    && find /etc/apt/sources.list* -type f -exec sed -Ei "s|https?://[^/ ]+|${DEBIAN_MIRROR:-&}|" {} + \
    && apt-get update --error-on=any \
    && apt-get install --yes --no-install-recommends chromium-headless-shell fonts-liberation libatomic1 musl nmap \
    && rm -rf /var/lib/apt/lists/*
COPY --from=projectdiscovery/dnsx:v1.2.2 /usr/local/bin/dnsx /usr/local/bin/
COPY --from=projectdiscovery/httpx:v1.9.0 /usr/local/bin/httpx /usr/local/bin/
COPY --from=projectdiscovery/nuclei:v3.10.0 /usr/local/bin/nuclei /usr/local/bin/
COPY --from=projectdiscovery/subfinder:v2.11.0 /usr/local/bin/subfinder /usr/local/bin/

FROM programs AS templates
USER runlane
# Each revision downloads them again. nuclei exits with 0 after a failed download.
ARG REVISION
ARG NUCLEI_TEMPLATES
RUN mkdir /tmp/templates && if [ "$NUCLEI_TEMPLATES" != none ]; then \
        SSL_CERT_FILE=/etc/ssl/downloads.pem nuclei -update-templates \
        && find nuclei-templates/http -name '*.yaml' | grep -q . \
        && tar -czf /tmp/templates/nuclei.tar.gz --exclude '.config/*.yaml' nuclei-templates .config/nuclei \
        || { echo 'nuclei downloaded no templates. Check HTTPS_PROXY, or set NUCLEI_TEMPLATES=none.'; exit 1; }; \
    fi

FROM programs AS scanner
COPY --from=dependencies /opt/runlane /opt/runlane
COPY --from=build /staged/opt/runlane /opt/runlane
COPY --from=templates /tmp/templates /opt/templates
COPY --chown=runlane deploy/scanner-entrypoint.sh /opt/
USER runlane
ENTRYPOINT ["sh", "/opt/scanner-entrypoint.sh"]
CMD ["worker", "scan"]

# The last stage is the default target.
FROM runtime
