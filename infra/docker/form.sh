#!/bin/sh
# Forms the cluster once. Creates the nodes' data directories, formation.json for routers, and files with the two API keys.
set -eu
cluster=$1 keys=$2
shift 2
if [ -e "$cluster/formation.json" ]; then
    exit 0
fi
formed=$(holdfast node form --out "$cluster" "$@")
for key in api_key operator_key; do
    printf '%s' "$formed" | sed "s/.*\"$key\": \"\([^\"]*\)\".*/\1/" >"$keys/$key"
done
