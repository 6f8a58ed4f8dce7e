#!/bin/sh
# Creates the certificates and the join token, founds the cluster, and stores its API keys.
# Run it after "kubectl apply -k". It requires kubectl and holdfast, and waits up to WAIT_SECONDS (600) for the pods.
#   form.sh DIR [NAMESPACE [OPTIONS OF INIT]]
# If it fails or is interrupted, run it again with the same DIR. One DIR founds only one cluster.
# Keep DIR in a safe place, because certify.sh needs the CA key in it.
set -eu
directory=${1:?usage: form.sh DIR [NAMESPACE [OPTIONS OF INIT]]} namespace=${2:-holdfast} wait_s=${WAIT_SECONDS:-600}
shift $(($# < 2 ? 1 : 2))
[ $# -gt 0 ] || set -- --groups 6

fail() {
    echo "form.sh: $*" >&2
    exit 1
}
lacks_secret() {
    stored=$(kubectl -n "$namespace" get secret "$1" --ignore-not-found -o name) || exit
    [ -z "$stored" ]
}
field() {
    sed -n "s/.*\"$1\": *\"\([^\"]*\)\".*/\1/p" | tr -d '\n'
}

umask 077
mkdir -p "$directory"
[ ! -d "$directory/cluster" ] || ! lacks_secret holdfast-formation ||
    fail "$directory/cluster is not this namespace's cluster, and data is no longer copied: see docs/operations/kubernetes.md"
"$(dirname "$0")/certify.sh" "$directory" "$namespace" </dev/null # fails if the namespace has another cluster

# An existing secret is kept, because the operator may have changed it.
if lacks_secret holdfast-join; then
    token=$directory/tls/token
    if [ -d "$directory/cluster" ]; then # Release 0.4.0 founded this cluster without a token.
        token=$directory/token
        # shellcheck disable=SC2016 # the pod's shell reads the key
        made=$(field operator_key <"$directory/keys.json" | kubectl -n "$namespace" exec -i deployment/holdfast-router -- \
            sh -c 'HOLDFAST_OPERATOR_KEY=$(cat) HOLDFAST_URL=holdfasts://localhost:8420 HOLDFAST_CA=/tls/authority.pem \
            holdfast node token --ttl never --json')
        printf '%s\n' "$made" | field token >"$token"
    fi
    kubectl -n "$namespace" create secret generic holdfast-join --from-file="$token"
fi

if [ -d "$directory/cluster" ] || [ -e "$directory/founded.json" ]; then
    echo "form.sh: $directory has founded its cluster earlier. If the nodes are waiting, restore it." >&2
else
    count=$(kubectl -n "$namespace" get statefulset holdfast-node -o 'jsonpath={.spec.replicas}')
    nodes=$(seq -f 'holdfast-node-%g.holdfast-node:7001' 0 $((count - 1)) | paste -s -d , -)
    deadline=$(($(date +%s) + wait_s))
    echo "waiting for holdfast-node-0" >&2
    until error=$(kubectl -n "$namespace" exec holdfast-node-0 -c node -- test -s /join/token 2>&1 </dev/null); do
        [ "$(date +%s)" -lt "$deadline" ] ||
            fail "holdfast-node-0 has not started ($error): see 'kubectl -n $namespace describe pod holdfast-node-0'"
        sleep 1
    done
    kubectl -n "$namespace" exec -i holdfast-node-0 -c node -- \
        holdfast init --nodes "$nodes" --timeout "${wait_s}s" "$@" >"$directory/founded.new"
    mv "$directory/founded.new" "$directory/founded.json"
fi

# A restored cluster has the keys of its backup, so its directory needs the old keys.json.
[ -e "$directory/keys.json" ] || cp "$directory/founded.json" "$directory/keys.json"
for key in api_key operator_key; do
    field "$key" <"$directory/keys.json" >"$directory/$key"
    [ -s "$directory/$key" ] || fail "$directory/keys.json must have the cluster's $key: fix it, and run this again"
done
if lacks_secret holdfast-keys; then
    kubectl -n "$namespace" create secret generic holdfast-keys \
        --from-file="$directory/api_key" --from-file="$directory/operator_key"
fi
