#!/bin/sh
# Creates or renews the certificates of the cluster that form.sh formed. Servers load them without a restart.
#   certify.sh DIR [NAMESPACE]
set -eu
directory=$1 namespace=${2:-holdfast} tls=$1/tls
apply() {
    kubectl -n "$namespace" create "$@" --dry-run=client -o yaml | kubectl -n "$namespace" apply -f -
}
umask 077
holdfast certs --formation "$directory/cluster/formation.json" --out "$tls" \
    --host holdfast-router --host "holdfast-router.$namespace" --host "holdfast-router.$namespace.svc" \
    --host "holdfast-router.$namespace.svc.cluster.local"
apply secret generic holdfast-node-tls --from-file="$tls/authority.pem" \
    --from-file=holdfast-node-0.pem="$tls/node-1.pem" --from-file=holdfast-node-0-key.pem="$tls/node-1-key.pem" \
    --from-file=holdfast-node-1.pem="$tls/node-2.pem" --from-file=holdfast-node-1-key.pem="$tls/node-2-key.pem" \
    --from-file=holdfast-node-2.pem="$tls/node-3.pem" --from-file=holdfast-node-2-key.pem="$tls/node-3-key.pem"
apply secret generic holdfast-router-tls --from-file="$tls/authority.pem" \
    --from-file="$tls/router.pem" --from-file="$tls/router-key.pem"
apply secret generic holdfast-prometheus-tls --from-file="$tls/client.pem" --from-file="$tls/client-key.pem"
apply configmap holdfast-authority --from-file="$tls/authority.pem"
