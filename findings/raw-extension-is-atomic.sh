#!/usr/bin/env bash
# kube-apiserver 1.34.3 treats a RawExtension as atomic in server-side apply, although its schema does not say so.
#
# Expected: the published schemas give the merge rules. The field `data` of a ControllerRevision is a RawExtension, an
# object without x-kubernetes-map-type. Two managers can therefore each own a key in it, as in a ConfigMap's `data`.
# Seen: the ConfigMap takes the second manager's key, and the ControllerRevision answers with a conflict on `.data`.
#
# Needs micromamba, curl, jq and openssl. Exits with 0 while the behaviour is as described.
set -euo pipefail
folder=$(mktemp -d)
pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null; wait 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --root-prefix root --prefix "$folder/env" --override-channels --channel conda-forge \
    kubernetes-server=1.34.3 etcd=3.4.16 >/dev/null
env/bin/kube-apiserver --version

store=http://127.0.0.1:42479
env/bin/etcd --data-dir data --listen-client-urls $store --advertise-client-urls $store \
    --listen-peer-urls http://127.0.0.1:42480 &>etcd.log &
pids+=($!)
openssl genrsa -out account.key 2048 2>/dev/null
echo 'token,admin,1,system:masters' >tokens.csv
env/bin/kube-apiserver --etcd-servers $store --bind-address 127.0.0.1 --secure-port 46543 --cert-dir certificates \
    --token-auth-file tokens.csv --service-account-issuer https://example.com --service-account-key-file account.key \
    --service-account-signing-key-file account.key --service-cluster-ip-range 10.96.0.0/24 &>server.log &
pids+=($!)

call() { curl --silent --insecure --header 'Authorization: Bearer token' "https://127.0.0.1:46543$1" "${@:2}"; }
wait_for() { call "$1" --fail --retry 90 --retry-delay 1 --retry-all-errors --output /dev/null; }
# Each of two managers applies a key of its own. Prints both status codes.
apply_twice() {
    for manager in first second; do
        call "$1/a?fieldManager=$manager" --request PATCH --header 'Content-Type: application/apply-patch+yaml' \
            --data "{$2, \"metadata\": {\"name\": \"a\"}, \"data\": {\"$manager\": \"x\"}}" \
            --output reply.json --write-out '%{http_code} '
    done
}

wait_for /readyz
wait_for /api/v1/namespaces/default
schemas=$(call /openapi/v3/apis/apps/v1 | jq --compact-output '.components.schemas
    | [.["io.k8s.apimachinery.pkg.runtime.RawExtension"], .["io.k8s.api.apps.v1.ControllerRevision"].properties.data]
    | map(del(.description))')
map=$(apply_twice /api/v1/namespaces/default/configmaps '"apiVersion": "v1", "kind": "ConfigMap"')
revision=$(apply_twice /apis/apps/v1/namespaces/default/controllerrevisions \
    '"apiVersion": "apps/v1", "kind": "ControllerRevision"')
conflict=$(jq --raw-output '.details.causes[0].field' reply.json)
echo "Schemas: $schemas"
echo "ConfigMap: $map"
echo "ControllerRevision: $revision$(jq .message reply.json)"
[[ $schemas == *'"type":"object"'* && $schemas != *atomic* ]]
[[ $map == '201 200 ' && $revision == '201 409 ' && $conflict == .data ]]
