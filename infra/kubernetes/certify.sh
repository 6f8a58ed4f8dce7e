#!/bin/sh
# Creates or renews the certificates of the cluster that form.sh formed. Servers load them without a restart.
#   certify.sh DIR [NAMESPACE]
# If it fails or is interrupted, run it again.
set -eu
directory=${1:?usage: certify.sh DIR [NAMESPACE]} namespace=${2:-holdfast} tls=$1/tls
apply() {
    manifest=$(kubectl -n "$namespace" create "$@" --dry-run=client -o yaml)
    printf '%s\n' "$manifest" | kubectl -n "$namespace" apply -f -
}
certs() {
    holdfast certs --formation "$directory/cluster/formation.json" --out "$1" \
        --host holdfast-router --host "holdfast-router.$namespace" --host "holdfast-router.$namespace.svc" \
        --host "holdfast-router.$namespace.svc.cluster.local"
}
cluster_id() {
    sed -n 's/.*"cluster": *"\([^"]*\)".*/\1/p'
}
ours=$(cluster_id <"$directory/cluster/formation.json")
stored=$(kubectl -n "$namespace" get secret holdfast-formation --ignore-not-found -o 'jsonpath={.data.formation\.json}')
theirs=$(printf '%s' "$stored" | base64 -d 2>/dev/null | cluster_id)
if [ "${theirs:-$ours}" != "$ours" ]; then
    echo "certify.sh: namespace $namespace has cluster $theirs, but $directory belongs to cluster $ours" >&2
    exit 1
fi
umask 077
if [ -d "$tls" ]; then
    certs "$tls"
else # An interruption must not leave half of a CA behind.
    rm -rf "$tls.new"
    certs "$tls.new" >/dev/null
    sync
    mv "$tls.new" "$tls"
fi
# The pods use node.pem. The numbered certificates are for pods that still run the manifests of 0.4.0.
apply secret generic holdfast-node-tls --from-file="$tls/authority.pem" \
    --from-file="$tls/node.pem" --from-file="$tls/node-key.pem" \
    --from-file=holdfast-node-0.pem="$tls/node-1.pem" --from-file=holdfast-node-0-key.pem="$tls/node-1-key.pem" \
    --from-file=holdfast-node-1.pem="$tls/node-2.pem" --from-file=holdfast-node-1-key.pem="$tls/node-2-key.pem" \
    --from-file=holdfast-node-2.pem="$tls/node-3.pem" --from-file=holdfast-node-2-key.pem="$tls/node-3-key.pem"
apply secret generic holdfast-router-tls --from-file="$tls/authority.pem" \
    --from-file="$tls/router.pem" --from-file="$tls/router-key.pem"
apply secret generic holdfast-prometheus-tls --from-file="$tls/client.pem" --from-file="$tls/client-key.pem"
apply configmap holdfast-authority --from-file="$tls/authority.pem"
