#!/bin/sh
# Creates or renews the certificates of the cluster that form.sh formed. Servers load them without a restart.
#   certify.sh DIR [NAMESPACE]
# If it fails or is interrupted, run it again.
set -eu
directory=${1:?usage: certify.sh DIR [NAMESPACE]} namespace=${2:-holdfast} tls=$1/tls
formation=$directory/cluster/formation.json # only in a directory of release 0.5.0 or earlier
apply() {
    manifest=$(kubectl -n "$namespace" create "$@" --dry-run=client -o yaml)
    printf '%s\n' "$manifest" | kubectl -n "$namespace" apply -f -
}
certs() {
    if [ -e "$formation" ]; then set -- "$1" --formation "$formation"; else set -- "$1" --cluster holdfast; fi
    holdfast certs --out "$@" \
        --add-host holdfast-router --add-host "holdfast-router.$namespace" --add-host "holdfast-router.$namespace.svc" \
        --add-host "holdfast-router.$namespace.svc.cluster.local"
}
cluster_id() {
    sed -n 's/.*"cluster": *"\([^"]*\)".*/\1/p'
}
stored=$(kubectl -n "$namespace" get secret holdfast-formation --ignore-not-found -o 'jsonpath={.data.formation\.json}')
if [ -n "$stored" ] && [ -e "$formation" ]; then
    ours=$(cluster_id <"$formation") theirs=$(printf '%s' "$stored" | base64 -d | cluster_id)
else # Newer clusters all have the same name, so their CAs tell them apart.
    ours=$(cat "$tls/authority.pem" 2>/dev/null || true)
    theirs=$(kubectl -n "$namespace" get configmap holdfast-authority --ignore-not-found -o 'jsonpath={.data.authority\.pem}')
fi
if [ "${theirs:-$ours}" != "$ours" ]; then
    echo "certify.sh: namespace $namespace has another cluster than $directory: use that cluster's directory" >&2
    exit 1
fi
umask 077
if [ -d "$tls" ]; then
    certs "$tls"
else # An interruption must not leave half of a CA behind.
    rm -rf "$tls.new"
    certs "$tls.new" >/dev/null
    sync "$tls.new"/*
    mv "$tls.new" "$tls"
fi
apply configmap holdfast-authority --from-file="$tls/authority.pem"
apply secret generic holdfast-node-tls --from-file="$tls/authority.pem" \
    --from-file="$tls/node.pem" --from-file="$tls/node-key.pem"
apply secret generic holdfast-router-tls --from-file="$tls/authority.pem" \
    --from-file="$tls/router.pem" --from-file="$tls/router-key.pem"
apply secret generic holdfast-prometheus-tls --from-file="$tls/client.pem" --from-file="$tls/client-key.pem"
