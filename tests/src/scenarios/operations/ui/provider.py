"""Runs an OpenID provider at the given address, with provider.pem, and prints its URL. It ends with its input.

oidc-provider-mock ignores PKCE and gives no ID token for a refresh token. Keycloak and Dex do both, so they are added.
"""

import logging
import sys
import threading
import time
import warnings
from datetime import timedelta

warnings.showwarning = lambda *_: None

import flask
import oidc_provider_mock
from authlib.oauth2.rfc7636 import create_s256_code_challenge
from joserfc import jwk, jwt
from werkzeug.serving import make_server

FIRST_TOKEN_LIFE = timedelta(seconds=15)
KEY = jwk.generate_key("EC", "P-256", {"kid": "renewed", "alg": "ES256"})
app = oidc_provider_mock.app(access_token_max_age=FIRST_TOKEN_LIFE)
challenges = set()


@app.before_request
def require_pkce():
    query, form = flask.request.args, flask.request.form
    if query.get("code_challenge_method") == "S256":
        challenges.add(query["code_challenge"])
    if "code" in form and create_s256_code_challenge(form.get("code_verifier", "")) not in challenges:
        return flask.jsonify(error="invalid_grant", error_description="wrong code_verifier"), 400
    return None


@app.after_request
def renew_id_tokens(response):
    if flask.request.path == "/jwks":
        return flask.jsonify(keys=response.json["keys"] + [KEY.as_dict(private=False)])
    if "refresh_token" in flask.request.form and response.status_code == 200:
        claims = {"iss": issuer, "aud": "corten", "sub": "jane", "exp": int(time.time()) + 3600}
        return flask.jsonify(**response.json, id_token=jwt.encode({"alg": "ES256", "kid": "renewed"}, claims, KEY))
    return response


logging.disable(logging.INFO)
server = make_server(sys.argv[1], 0, app, threaded=True, ssl_context=("provider.pem", None))
issuer = f"https://{sys.argv[1]}:{server.port}"
threading.Thread(target=server.serve_forever, daemon=True).start()
print(issuer, flush=True)
sys.stdin.read()
