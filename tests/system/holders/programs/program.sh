# program.sh NAME TTL WAIT COMMAND...
. "$(dirname "$0")/../../../../clientsdk/languages/shell/holdfast.sh"

name=$1 ttl=$2 wait=$3
shift 3
holdfast_lock "$name" --ttl "$ttl" --wait "$wait" -- "$@"
