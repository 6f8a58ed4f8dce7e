#!/bin/sh
# Creates the cluster's data, certificates, API keys and join token. Run it after "kubectl apply -k".
#   form.sh DIR [NAMESPACE]
# If it fails or is interrupted, run it again with the same DIR. It waits up to WAIT_SECONDS (600) for each pod,
# and as long for the cluster to serve.
# If DIR/cluster comes from "holdfast restore", the nodes get that data (infra/README.md).
# Keep DIR in a safe place, because certify.sh needs the CA key in it. This script requires kubectl and holdfast.
set -eu
directory=${1:?usage: form.sh DIR [NAMESPACE]} namespace=${2:-holdfast}
pods="holdfast-node-0 holdfast-node-1 holdfast-node-2"
errors=$directory/errors

fail() {
    echo "form.sh: $*" >&2
    exit 1
}

# An existing secret is kept, because the operator may have changed it.
create_secret() {
    kubectl -n "$namespace" create secret generic "$@" 2>"$errors" ||
        grep -Eqi 'already ?exists' "$errors" || fail "$(cat "$errors")"
}

# Waits until the pod's init container runs or has completed, and sets $state. No container starts before the pod's
# secrets exist, and the kubelet looks for them at intervals of up to two minutes.
wait_for() {
    container='.status.initContainerStatuses[?(@.name=="data")].state' deadline=$(($(date +%s) + ${WAIT_SECONDS:-600}))
    while :; do
        state=$(kubectl -n "$namespace" get pod "$1" \
            -o "jsonpath={$container.running.startedAt}{$container.terminated.reason}" 2>"$errors") ||
            grep -Eqi 'not ?found' "$errors" || fail "$(cat "$errors")"
        case $state in
        "" | Error | OOMKilled | StartError | ContainerCannotRun | ContainerStatusUnknown | Unknown) ;;
        *) return ;;
        esac
        [ "$(date +%s)" -lt "$deadline" ] ||
            fail "$1 has not started: see 'kubectl -n $namespace describe pod $1', then run this script again"
        sleep 1
    done
}

# A node must never get its initial data twice, because it would forget its votes and entries. /data/new is created only
# before the first copy, and becomes /data/node. A volume that has neither of them afterwards has lost its data.
deliver() {
    pod=$1 data=$2 begun=$directory/$1.begun
    echo "waiting for $pod" >&2
    wait_for "$pod"
    if [ "$state" = Completed ]; then
        [ -e "$begun" ] || fail "$pod already has data that this script did not copy from $directory"
        return
    fi
    if [ ! -e "$begun" ]; then
        kubectl -n "$namespace" exec "$pod" -c data -- \
            sh -c '! ls -d /data/node 2>/dev/null && mkdir -p -m 700 /data/new && sync' ||
            fail "cannot prepare the volume of $pod: run this script again"
        : >"$begun"
        sync
    fi
    files=$(cd "$data" && echo *) # A restored directory also has snapshots.
    sum=$(cd "$data" && cat -- * | cksum)
    (cd "$data" && tar cf - -- *) | kubectl -n "$namespace" exec -i "$pod" -c data -- sh -c "
        if [ -d /data/node ]; then exit 0; fi
        if [ ! -d /data/new ]; then echo 'the volume was lost: see docs/operations/recovery.md' >&2; exit 1; fi
        tar xf - -C /data/new && [ \"\$(cd /data/new && cat $files | cksum)\" = '$sum' ] &&
            sync && mv /data/new /data/node" ||
        fail "cannot copy the data to $pod: run this script again"
}

# Creates a join token from a router's pod, once the cluster serves. The key stays out of command lines.
create_token() {
    echo "waiting for the cluster" >&2
    deadline=$(($(date +%s) + ${WAIT_SECONDS:-600}))
    # shellcheck disable=SC2016 # the pod's shell reads the key
    until made=$(kubectl -n "$namespace" exec -i deployment/holdfast-router -- sh -c '
        HOLDFAST_OPERATOR_KEY=$(cat) HOLDFAST_URL=holdfasts://localhost:8420 HOLDFAST_CA=/tls/authority.pem \
            holdfast node token --ttl never --json' <"$directory/operator_key" 2>"$errors"); do
        [ $? -ne 77 ] || fail "the operator key in $directory/keys.json is refused: put a valid admin key there"
        if [ "$(date +%s)" -ge "$deadline" ] || grep -q 'holdfast upgrade' "$errors"; then
            fail "cannot create a join token: $(cat "$errors")"
        fi
        sleep 1
    done
    printf '%s\n' "$made" | sed -n 's/.*"token": *"\([^"]*\)".*/\1/p' >"$directory/token"
    [ -s "$directory/token" ] || fail "the router's pod has printed no join token: run this script again"
}

umask 077
mkdir -p "$directory"
trap 'rm -f "$errors" "$directory/token"' EXIT
if [ ! -d "$directory/cluster" ]; then
    nodes=""
    for pod in $pods; do
        nodes="$nodes${nodes:+,}$pod.holdfast-node:7001"
    done
    rm -rf "$directory/cluster.new"
    holdfast node form --nodes "$nodes" --groups 4 --out "$directory/cluster.new" >"$directory/keys.json"
    sync
    mv "$directory/cluster.new" "$directory/cluster"
fi
for key in api_key operator_key; do
    sed "s/.*\"$key\": \"\([^\"]*\)\".*/\1/" "$directory/keys.json" | tr -d '\n' >"$directory/$key"
done
create_secret holdfast-formation --from-file="$directory/cluster/formation.json"
"$(dirname "$0")/certify.sh" "$directory" "$namespace" # fails if the namespace has another cluster
create_secret holdfast-keys --from-file="$directory/api_key" --from-file="$directory/operator_key"
number=1
for pod in $pods; do
    data=$directory/cluster/node-$number
    if [ -d "$data" ]; then
        deliver "$pod" "$data"
        rm -r "$data" # a second copy must never be started
    fi
    number=$((number + 1))
done
# The token comes last, because a pod that has it no longer waits for its initial data.
stored=$(kubectl -n "$namespace" get secret holdfast-join --ignore-not-found -o name)
if [ -z "$stored" ]; then
    create_token
    create_secret holdfast-join --from-file="$directory/token"
fi
