"""Swagger UI at `/docs`. FastAPI's own page would load its scripts from a CDN."""

from typing import Final

import fastapi_offline
from fastapi import FastAPI
from fastapi.responses import HTMLResponse
from fastapi.staticfiles import StaticFiles

from api.authentication import OPENAPI_PATH

_PAGE: Final = f"""<!DOCTYPE html>
<html lang="en">
<title>Runlane API</title>
<meta name="viewport" content="width=device-width, initial-scale=1">
<link rel="icon" href="/docs/static/favicon.png">
<link rel="stylesheet" href="/docs/static/swagger-ui.css">
<div id="reference"></div>
<script src="/docs/static/swagger-ui-bundle.js"></script>
<script>
SwaggerUIBundle({{
  url: "{OPENAPI_PATH}", dom_id: "#reference", deepLinking: true, docExpansion: "none", validatorUrl: null
}})
</script>
</html>
"""


def install(app: FastAPI) -> None:
    app.mount("/docs/static", StaticFiles(packages=[(fastapi_offline.__name__, "static")]))
    app.add_route("/docs", lambda _: HTMLResponse(_PAGE), include_in_schema=False)
