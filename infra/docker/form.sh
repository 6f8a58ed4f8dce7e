#!/bin/sh
# Forms the cluster once. Creates the nodes' data directories, formation.json for routers, and files with the two API keys.
# formation.json appears last, so a run that was interrupted starts over.
set -eu
cluster=$1 keys=$2
shift 2
if [ -e "$cluster/formation.json" ]; then
    exit 0
fi
for journal in "$cluster"/node-*/journal* "$cluster"/node-*/begun; do
    if [ -e "$journal" ]; then
        echo "form.sh: $cluster/formation.json is missing, but a node has run: copy it from ${journal%/*}" >&2
        exit 1
    fi
done
for snapshot in "$cluster"/node-*/snapshot-*; do
    if [ -e "$snapshot" ]; then
        echo "form.sh: $cluster/formation.json is missing, but ${snapshot%/*} has restored data: finish the restore" >&2
        exit 1
    fi
done
rm -rf "$cluster/new" "$cluster"/node-*
formed=$(holdfast node form --out "$cluster/new" "$@")
for key in api_key operator_key; do
    printf '%s' "$formed" | sed "s/.*\"$key\": \"\([^\"]*\)\".*/\1/" >"$keys/$key"
done
mv "$cluster"/new/node-* "$cluster"
sync
mv "$cluster/new/formation.json" "$cluster"
rm -r "$cluster/new"
sync
