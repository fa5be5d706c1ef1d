"""The OpenID Connect client: the authorization code flow with PKCE.

Provider metadata and keys are fetched for each sign-in, so key rotation needs no cache invalidation.
Source: OpenID Connect Core 1.0, section 3.1; RFC 7636.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import Final

import structlog
from authlib.common.errors import AuthlibBaseError
from authlib.integrations.starlette_client import StarletteIntegration, StarletteOAuth2App
from authlib.oauth2.claims import ClaimsOption

from runlane.core.errors import RunlaneError, Unauthenticated, Unavailable
from runlane.core.names import CONSOLE_PATH
from runlane.settings import Settings
from runlane_sdk._transport.tls import ssl_context

TIMEOUT_S: Final = 30
CLOCK_SKEW_S: Final = 60
ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512", "ES256", "ES384", "ES512")
"""Only public-key signatures, even if the provider also advertises `none` or HMAC."""

_ENTRA_PROOF: Final = "xms_edov"
"""Entra ID has no `email_verified`. This claim says that the owner of the email's domain is verified.

It can be a Boolean or a text.

Source: Microsoft's "Optional claims reference".
"""

log = structlog.get_logger(__name__)


async def build_authorization_url(settings: Settings, state: str, nonce: str, verifier: str) -> str:
    """Return the URL of the OpenID Connect provider's sign-in page.

    Raises `Unavailable` (`sign_in.provider`) if the provider's metadata cannot be fetched.
    """
    async with _connect(settings) as client:
        return str(
            (await client.create_authorization_url(state=state, nonce=nonce, code_verifier=verifier))["url"]
        )


async def verify_code(settings: Settings, code: str, nonce: str, verifier: str) -> tuple[str, str]:
    """Redeem an OpenID Connect authorization code, and return `(account id, verified email address)`.

    Raises:
        Unauthenticated: The sign-in was rejected (`sign_in.rejected`), or the email address is not verified
            (`sign_in.unverified_email`).
        Unavailable: The provider sent no usable response (`sign_in.provider`).
    """
    async with _connect(settings) as client:
        token = await client.fetch_access_token(code=code, code_verifier=verifier)
        required = {name: ClaimsOption(essential=True) for name in ("iss", "sub", "aud", "exp")}
        claims = token["userinfo"] = await client.parse_id_token(token, nonce, required, leeway=CLOCK_SKEW_S)
        account = claims["sub"] if claims else None
        if not claims or not isinstance(account, str) or len(account) > 255 or not account.isprintable():
            raise Unauthenticated(
                "The identity provider sent no valid ID token. Sign in again, or ask an administrator to "
                "check the single sign-on settings.",
                code="sign_in.rejected",
            )
        if not _has_verdict(claims) and "userinfo_endpoint" in client.server_metadata:
            # Authlib checks that the user info has the same `sub` as the ID token.
            claims = await client.userinfo(token=token)
    if not _is_verified(claims) or not isinstance(claims.get("email"), str):
        detail = (
            "The identity provider did not report a verified email address. Verify yours and try again. With "
            "Microsoft Entra ID, an administrator must add the claims `email` and `xms_edov` to the ID token."
        )
        raise Unauthenticated(detail, code="sign_in.unverified_email")
    return account, claims["email"]


def _has_verdict(claims: Mapping[str, object]) -> bool:
    return "email" in claims and ("email_verified" in claims or _ENTRA_PROOF in claims)


def _is_verified(claims: Mapping[str, object]) -> bool:
    if "email_verified" in claims:
        return claims["email_verified"] is True
    return claims.get(_ENTRA_PROOF) in (True, "1", "true")


@asynccontextmanager
async def _connect(settings: Settings) -> AsyncIterator[StarletteOAuth2App]:
    client = StarletteOAuth2App(
        StarletteIntegration("oidc"),
        client_id=settings.oidc_client_id,
        client_secret=settings.oidc_client_secret.get_secret_value() or None,
        issuer=settings.oidc_issuer,
        server_metadata_url=f"{settings.oidc_issuer.rstrip('/')}/.well-known/openid-configuration",
        client_kwargs={
            "scope": "openid email",
            "redirect_uri": f"{settings.browser_url}{CONSOLE_PATH}/sign-in/callback",
            "code_challenge_method": "S256",
            "timeout": TIMEOUT_S,
            "verify": ssl_context(),
            "trust_env": settings.oidc_issuer.startswith("https:"),  # Bypass proxies for loopback.
        },
    )
    try:
        async with asyncio.timeout(TIMEOUT_S):
            metadata = await client.load_server_metadata()
            metadata["id_token_signing_alg_values_supported"] = list(ALGORITHMS)
            yield client
    except RunlaneError:
        raise
    except AuthlibBaseError as error:
        log.warning("oidc_rejected", error=str(error)[:300])
        detail = f"Single sign-on failed ({str(error)[:300]}). Try again or contact your administrator."
        raise Unauthenticated(detail, code="sign_in.rejected") from error
    except Exception as error:  # Authlib raises assorted built-in errors for malformed responses.
        log.warning("oidc_provider_failed", error=repr(error)[:300])
        detail = f"The identity provider {settings.oidc_issuer} sent no usable response. Try again shortly."
        raise Unavailable(detail, code="sign_in.provider") from error
