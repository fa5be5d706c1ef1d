# An application's worker with your code from deploy/tasks. IMAGE is Runlane's image, and the context is the parent folder.
ARG IMAGE

# The tasks' packages go into an environment of their own, which falls back on Runlane's for the SDK.
FROM $IMAGE AS packages
USER root
ARG PIP_INDEX_URL
ARG PIP_EXTRA_INDEX_URL
ARG PIP_TRUSTED_HOST
COPY deploy/files /src/files
COPY deploy/tasks /opt/tasks
RUN cd /opt/tasks \
    && find /etc/ssl/certs/ca-certificates.crt /src/files -type f -exec awk 1 {} + >/etc/ssl/downloads.pem \
    && export PIP_CERT=/etc/ssl/downloads.pem \
    && python -m venv --without-pip .venv \
    && site=$(echo /opt/runlane/lib/python*/site-packages) \
    && printf '%s\n' "$site" "$site/runlane/_parts/sdk" >"$(echo .venv/lib/python*/site-packages)/runlane.pth" \
    && if [ -f requirements.txt ]; then .venv/bin/python -m pip install -r requirements.txt; fi

# A second stage keeps a password in PIP_INDEX_URL out of the image's history.
FROM $IMAGE
COPY --from=packages --chown=runlane /opt/tasks /opt/tasks
ENV RUNLANE_WORK_APP_DIR=/opt/tasks
CMD ["worker", "queue"]
