#!/usr/bin/env bash
# kube-apiserver 1.34.3 refuses whole numbers in a field whose schema says `type: number, multipleOf: 0.5`.
#
# Expected, by JSON Schema: 1.5 and 2 are both multiples of 0.5.
# Seen: 1.5 is accepted and 2 is refused. The server decodes 2 as an integer and then truncates the factor to 0.
#
# Needs micromamba, curl and openssl. Exits with 0 while the behaviour is as described.
set -euo pipefail
folder=$(mktemp -d)
pids=()
trap 'kill -9 "${pids[@]}" 2>/dev/null; wait 2>/dev/null; rm -rf "$folder"' EXIT
cd "$folder"
micromamba create --quiet --yes --root-prefix root --prefix "$folder/env" --override-channels --channel conda-forge \
    kubernetes-server=1.34.3 etcd=3.4.16 >/dev/null
env/bin/kube-apiserver --version

store=http://127.0.0.1:42379
env/bin/etcd --data-dir data --listen-client-urls $store --advertise-client-urls $store \
    --listen-peer-urls http://127.0.0.1:42380 &>etcd.log &
pids+=($!)
openssl genrsa -out account.key 2048 2>/dev/null
echo 'token,admin,1,system:masters' >tokens.csv
env/bin/kube-apiserver --etcd-servers $store --bind-address 127.0.0.1 --secure-port 46443 --cert-dir certificates \
    --token-auth-file tokens.csv --service-account-issuer https://example.com --service-account-key-file account.key \
    --service-account-signing-key-file account.key --service-cluster-ip-range 10.96.0.0/24 &>server.log &
pids+=($!)

call() {
    curl --silent --insecure --header 'Authorization: Bearer token' --header 'Content-Type: application/json' \
        "https://127.0.0.1:46443$1" "${@:2}"
}
wait_for() { call "$1" --fail --retry 90 --retry-delay 1 --retry-all-errors --output /dev/null; }
widgets=/apis/example.com/v1/widgets
create() {
    call $widgets --data '{"apiVersion": "example.com/v1", "kind": "Widget", "metadata": {"generateName": "w"},
        "size": '"$1"'}'
}

wait_for /readyz
call /apis/apiextensions.k8s.io/v1/customresourcedefinitions --fail --output /dev/null --data '{
    "metadata": {"name": "widgets.example.com"},
    "spec": {"group": "example.com", "scope": "Cluster", "names": {"kind": "Widget", "plural": "widgets"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": {"openAPIV3Schema":
            {"type": "object", "properties": {"size": {"type": "number", "multipleOf": 0.5}}}}}]}}'
wait_for $widgets

fraction=$(create 1.5)
whole=$(create 2)
grep -E '"size": ?1.5' <<<"$fraction" >/dev/null && echo "1.5: accepted" || { echo "1.5: $fraction"; exit 1; }
echo "2: $(grep -m1 -o '"message": \?".*"' <<<"$whole" || echo accepted)"
grep -q 'factor MultipleOf' <<<"$whole"
