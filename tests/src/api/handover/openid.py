"""The outside parties of OpenID Connect, in the directory of an API server.

serve         runs a provider until the input ends; writes authentication.json, and valid tokens as NAME.jwt
verify FILE   prints the subject of a token that is valid by discovery.json and keys.json
"""

import json
import logging
import sys
import threading
import time
import warnings
from pathlib import Path
from urllib.parse import parse_qs, urlparse

from joserfc import jwk, jwt

warnings.showwarning = lambda *_: None
JANE = {"email": "jane@example.com", "email_verified": True, "groups": ["developers"]}


def log_in(app, issuer):
    """Goes through the authorization code flow, as kubelogin does, and returns the ID token."""
    browser = app.test_client()
    browser.put(f"{issuer}/users/jane", json=JANE)
    client = {"client_id": "corten", "redirect_uri": "https://localhost/done"}
    query = {**client, "response_type": "code", "scope": "openid email"}
    redirect = browser.post(f"{issuer}/oauth2/authorize", query_string=query, data={"sub": "jane"})
    code = parse_qs(urlparse(redirect.location).query)["code"][0]
    form = {**client, "grant_type": "authorization_code", "code": code}
    return browser.post(f"{issuer}/oauth2/token", data=form, auth=("corten", "secret")).json["id_token"]


def serve():
    import flask
    import oidc_provider_mock
    from werkzeug.serving import make_server

    app = oidc_provider_mock.app()
    kinds = {
        "PS256": ("RSA", 2048),
        "ES256": ("EC", "P-256"),
        "ES384": ("EC", "P-384"),
        # Providers also publish keys that Kubernetes has no use for.
        "RSA-OAEP": ("RSA", 2048),
        "EdDSA": ("OKP", "Ed25519"),
    }
    keys = {name: jwk.generate_key(*kind, {"kid": name, "alg": name}) for name, kind in kinds.items()}

    @app.after_request
    def publish_further_keys(response):
        if flask.request.path != "/jwks":
            return response
        return flask.jsonify(keys=response.json["keys"] + [key.as_dict(private=False) for key in keys.values()])

    logging.disable(logging.INFO)
    server = make_server("127.0.0.1", 0, app, threaded=True, ssl_context=("server.crt", "server.key"))
    issuer = f"https://127.0.0.1:{server.port}"
    Path("login.jwt").write_text(log_in(app, issuer))
    # The clock of this provider is almost a minute ahead.
    claims = {**JANE, "iss": issuer, "aud": ["corten"], "nbf": int(time.time()) + 55, "exp": time.time() + 3600}
    for name in "PS256", "ES256", "ES384":
        Path(f"{name}.jwt").write_text(jwt.encode({"alg": name, "kid": name}, claims, keys[name], [name]))
    authenticator = {
        "issuer": {"url": issuer, "audiences": ["corten"], "certificateAuthority": Path("ca.crt").read_text()},
        "claimMappings": {
            "username": {"claim": "email", "prefix": ""},
            "groups": {"claim": "groups", "prefix": "oidc:"},
        },
    }
    kind = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "AuthenticationConfiguration"}
    Path("authentication.json").write_text(json.dumps({**kind, "jwt": [authenticator]}))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print("ready", flush=True)
    sys.stdin.read()


def verify(file):
    discovery = json.loads(Path("discovery.json").read_text())
    keys = jwk.KeySet.import_key_set(json.loads(Path("keys.json").read_text()))
    token = jwt.decode(Path(file).read_text().strip(), keys, discovery["id_token_signing_alg_values_supported"])
    issuer = {"essential": True, "value": discovery["issuer"]}
    jwt.JWTClaimsRegistry(iss=issuer, aud=issuer, exp={"essential": True}).validate(token.claims)
    print(token.claims["sub"])


{"serve": serve, "verify": verify}[sys.argv[1]](*sys.argv[2:])
