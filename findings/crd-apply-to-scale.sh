#!/usr/bin/env bash
# kube-apiserver 1.34.3 answers 500 to a forced server-side apply on the scale subresource of a custom resource.
#
# Expected: the replicas change, as they do with the same request for a ReplicationController.
# Seen: an internal error, in which the server takes the Scale for a version of the custom kind.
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

call() { curl --silent --insecure --header 'Authorization: Bearer token' "https://127.0.0.1:46443$1" "${@:2}"; }
wait_for() { call "$1" --fail --retry 90 --retry-delay 1 --retry-all-errors --output /dev/null; }
apply() {
    call "$1?fieldManager=$2&force=true" --request PATCH --header 'Content-Type: application/apply-patch+yaml' \
        --data "$3" --output reply.json --write-out '%{http_code}'
}
scale() {
    apply "$1/scale" scaler '{apiVersion: autoscaling/v1, kind: Scale, metadata: {name: a}, spec: {replicas: 2}}'
}
widgets=/apis/example.com/v1/widgets
controller=/api/v1/namespaces/default/replicationcontrollers/a

wait_for /readyz
wait_for /api/v1/namespaces/default
[ "$(apply /apis/apiextensions.k8s.io/v1/customresourcedefinitions/widgets.example.com owner '{
    apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: widgets.example.com},
    spec: {group: example.com, scope: Cluster, names: {kind: Widget, plural: widgets},
        versions: [{name: v1, served: true, storage: true,
            subresources: {scale: {specReplicasPath: .spec.replicas, statusReplicasPath: .status.replicas}},
            schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}}]}}')" = 201 ]
wait_for $widgets
[ "$(apply $widgets/a owner '{apiVersion: example.com/v1, kind: Widget, metadata: {name: a},
    spec: {replicas: 1}}')" = 201 ]
[ "$(apply $controller owner '{apiVersion: v1, kind: ReplicationController, metadata: {name: a}, spec: {replicas: 1,
    template: {metadata: {labels: {a: b}}, spec: {containers: [{name: a, image: a}]}}}}')" = 201 ]

built_in=$(scale $controller)
custom=$(scale $widgets/a)
echo "ReplicationController: $built_in"
echo "Widget: $custom $(grep -m1 -o '"message": \?".*"' reply.json || true)"
[ "$built_in" = 200 ] && [ "$custom" = 500 ]
