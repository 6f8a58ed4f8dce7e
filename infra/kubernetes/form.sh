#!/bin/sh
# Creates the cluster's data, certificates and API keys. Run it once, after "kubectl apply -k".
#   form.sh DIR [NAMESPACE]
# Keep DIR in a safe place, because certify.sh needs the CA key in it. This script requires kubectl and holdfast.
set -eu
directory=$1 namespace=${2:-holdfast}
nodes=""
for pod in holdfast-node-0 holdfast-node-1 holdfast-node-2; do
    nodes="$nodes${nodes:+,}$pod.holdfast-node:7001"
done
umask 077
mkdir "$directory"
holdfast node form --nodes "$nodes" --groups 4 --out "$directory/cluster" >"$directory/keys.json"
for key in api_key operator_key; do
    sed "s/.*\"$key\": \"\([^\"]*\)\".*/\1/" "$directory/keys.json" | tr -d '\n' >"$directory/$key"
done
kubectl -n "$namespace" create secret generic holdfast-formation --from-file="$directory/cluster/formation.json"
kubectl -n "$namespace" create secret generic holdfast-keys \
    --from-file="$directory/api_key" --from-file="$directory/operator_key"
"$(dirname "$0")/certify.sh" "$directory" "$namespace"
number=1
for pod in holdfast-node-0 holdfast-node-1 holdfast-node-2; do
    tar c -C "$directory/cluster/node-$number" . | kubectl -n "$namespace" exec -i "$pod" -c data -- \
        sh -c 'mkdir -m 700 /data/new && tar x -C /data/new && sync && mv /data/new /data/node'
    rm -r "$directory/cluster/node-$number" # a second copy must never be started
    number=$((number + 1))
done
