#!/bin/sh
# Founds the cluster once, and writes its two API keys to files: form.sh KEYS [OPTIONS OF INIT]
# The record in KEYS lets a later run finish an interrupted one.
set -eu
keys=$1
shift
if [ -s "$keys/api_key" ]; then
    echo "form.sh: the cluster was founded earlier. If its nodes are waiting, restore it (infra/README.md)." >&2
    exit 0
fi
founded=$(holdfast init --out "$keys/record.json" "$@")
for key in operator_key api_key; do
    printf '%s\n' "$founded" | sed -n "s/.*\"$key\": \"\([^\"]*\)\".*/\1/p" | tr -d '\n' >"$keys/$key"
done
