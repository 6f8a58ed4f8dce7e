. "$(dirname "$0")/../../../clientsdk/languages/shell/holdfast.sh"

ttl=$1
shift
while [ $# -gt 1 ]; do
  holdfast_lock "$1" --wait 600 --ttl "$ttl" -- \
    sh -c 'trap "exit 0" TERM; echo "held $HOLDFAST_TOKEN"; while :; do sleep 0.1; done'
  [ $? -eq 143 ] && echo lost
  shift
done
holdfast_lock "$1" --wait 600 --ttl "$ttl" -- sh -c 'echo "held $HOLDFAST_TOKEN"' && echo released
